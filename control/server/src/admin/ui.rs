//! Serves the web UI's reports from their sources: the store, the scheduler, metrics and the checks
//! of `caravel doctor`.

mod failure;
mod problems;
mod spawn;
mod traffic;

use crate::admin::{site_certificates, tls_secrets};
use crate::config::{Component, ServerConfig};
use crate::control_loops::gathering::Gathering;
use caravel_adapter::Adapter;
use caravel_api::{ApiError, ObjectName};
use caravel_apiserver::ui::{Report, Ui};
use caravel_client::describe;
use caravel_controllers::autoscaling::Timelines;
use caravel_health::BuiltIns;
use caravel_host::fair::FairSemaphore;
use caravel_store::Store;
use futures::FutureExt as _;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long the report on the servers and the report of `caravel doctor` are cached, so that many
/// open browser tabs cost no more than one tab.
const SERVERS_TTL: Duration = Duration::from_secs(2);
const DOCTOR_TTL: Duration = Duration::from_secs(15);

type Cached = Mutex<Option<(Instant, Value)>>;

struct Reports {
    store: Store,
    config: ServerConfig,
    /// The history of each autoscaler's decisions.
    timelines: Arc<Timelines>,
    /// Evaluates queries of custom metrics.
    adapter: Arc<Adapter>,
    servers: Cached,
    doctor: Cached,
    /// Allows one scheduling explanation at a time, since each reads all pods and nodes.
    explaining: Arc<Mutex<()>>,
    /// Allows two queries of request rates at a time, round-robin between namespaces. More queries
    /// would delay the autoscalers' queries.
    querying: FairSemaphore<String>,
    /// Runs the health checks on the cluster's objects.
    problems: problems::Problems,
}

/// `gathering` is the server's collector of metrics.
pub(crate) fn new(config: &ServerConfig, store: Store, gathering: &Gathering) -> Ui {
    let reports = Arc::new(Reports {
        store,
        config: config.clone(),
        timelines: gathering.timelines(),
        adapter: gathering.adapter(),
        servers: Cached::default(),
        doctor: Cached::default(),
        explaining: Arc::default(),
        querying: FairSemaphore::new(2),
        problems: problems::Problems::new(BuiltIns {
            dns: config.cluster.is_enabled(Component::Dns),
            ingress: config.cluster.is_enabled(Component::Ingress),
            load_balancer: config.cluster.is_enabled(Component::LoadBalancer),
            local_storage: config.cluster.is_enabled(Component::LocalStorage),
        }),
    });
    Ui {
        files: config.ui.files,
        reports: Some(Arc::new(move |report| {
            reports.clone().answer(report).boxed()
        })),
    }
}

impl Reports {
    async fn answer(self: Arc<Self>, report: Report) -> Result<Value, ApiError> {
        let ui = &self.config.ui;
        match report {
            Report::Servers => {
                self.cached_report(ui.servers, &self.servers, SERVERS_TTL)
                    .await
            }
            Report::Doctor => {
                self.cached_report(ui.doctor, &self.doctor, DOCTOR_TTL)
                    .await
            }
            Report::Scheduling(name) => self.scheduling(&name).await,
            Report::Autoscaler(name) => self.autoscaler(&name),
            Report::Certificates(namespace) => self.certificates(namespace).await,
            Report::Traffic(namespace) => self.traffic(&namespace).await,
            // Reports what would be affected if the machine failed. `may_list` tells which kinds
            // the user may list.
            Report::Failure(machine, may_list) => {
                failure::report(
                    &self.problems,
                    &self.store,
                    self.config.scheduler.clone(),
                    machine,
                    may_list,
                )
                .await
            }
            Report::Problems(namespace, may_list) => {
                let rates =
                    traffic::failing_services(&self.adapter, &self.querying, namespace.as_deref());
                self.problems
                    .report(&self.store, namespace.clone(), may_list, Box::pin(rates))
                    .await
            }
        }
    }

    /// Runs `check`, a function that computes a report, unless the cached result is younger than
    /// `ttl`.
    async fn cached_report(
        &self,
        check: Option<crate::config::Check>,
        cached: &Cached,
        ttl: Duration,
    ) -> Result<Value, ApiError> {
        let check = check.ok_or_else(ApiError::no_such_resource)?;
        let mut cached = cached.lock().await;
        if let Some((_, value)) = cached.as_ref().filter(|(at, _)| at.elapsed() < ttl) {
            return Ok(value.clone());
        }
        let value = check(self.config.kubeconfig_path()).await;
        let value = value.map_err(|error| ApiError::unavailable(describe(&error)))?;
        *cached = Some((Instant::now(), value.clone()));
        Ok(value)
    }

    async fn scheduling(&self, name: &ObjectName) -> Result<Value, ApiError> {
        let permit = self.explaining.clone().lock_owned().await;
        let (snapshot, config) = (self.store.snapshot(), self.config.scheduler.clone());
        let pod = snapshot.get::<Pod>(name).map_err(ApiError::internal)?;
        let pod = pod.ok_or_else(|| ApiError::not_found_in("", "pods", &name.name))?;
        let task = spawn::blocking(move || {
            let _permit = permit;
            caravel_scheduler::pending::explain(&pod, &config, &snapshot)
        });
        let explained = task.await.map_err(ApiError::internal)?;
        serde_json::to_value(explained.map_err(ApiError::internal)?).map_err(ApiError::internal)
    }

    async fn certificates(&self, namespace: Option<String>) -> Result<Value, ApiError> {
        let snapshot = self.store.snapshot();
        let task = spawn::blocking(move || {
            let certificates = tls_secrets::report(&snapshot, namespace.as_deref());
            let mut report = json!({ "certificates": certificates });
            if namespace.is_none() {
                let now = caravel_api::time::now().as_second();
                // A report for all namespaces also lists the certificates that sites are served
                // with, and the ACME orders that fail.
                report["sites"] = json!(site_certificates::served(&snapshot, now));
                report["failingOrders"] = json!(site_certificates::failing_orders(&snapshot));
            }
            report
        });
        task.await.map_err(ApiError::internal)
    }

    async fn traffic(&self, namespace: &str) -> Result<Value, ApiError> {
        let name = ObjectName::cluster(namespace);
        let found = self.store.snapshot().get::<Namespace>(&name);
        if found.map_err(ApiError::internal)?.is_none() {
            return Err(ApiError::not_found_in("", "namespaces", namespace));
        }
        let _permit = self.querying.acquire(&name.name).await;
        let rates = traffic::report(&self.adapter, namespace).await?;
        Ok(json!({ "rates": rates }))
    }

    fn autoscaler(&self, name: &ObjectName) -> Result<Value, ApiError> {
        let hpa = self.store.snapshot().get::<HorizontalPodAutoscaler>(name);
        let hpa = hpa.map_err(ApiError::internal)?.ok_or_else(|| {
            ApiError::not_found_in("autoscaling", "horizontalpodautoscalers", &name.name)
        })?;
        serde_json::to_value(self.timelines.of(&hpa)).map_err(ApiError::internal)
    }
}
