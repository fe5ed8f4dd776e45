//! Serves the report that lists the problems with the cluster's objects (ADR 88). A *diagnosis* is
//! one scan of the objects for that report. Diagnoses run one at a time, and use at most a quarter
//! of a CPU core. For example, after a diagnosis that took 1 s, the next one waits for 3 s.

use super::spawn;
use crate::admin::tls_secrets;
use caravel_api::{ApiError, ObjectName};
use caravel_apiserver::ui::MayList;
use caravel_health::{BuiltIns, Certificate, Request};
use caravel_host::fair::FairSemaphore;
use caravel_store::{Snapshot, Store};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// The pause after a diagnosis, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 3;
pub(super) const MAX_DURATION: Duration = Duration::from_secs(5);
/// The timeout of the query for the Ingress proxy's error rates.
const RATES_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Problems {
    /// Admits one diagnosis at a time, round-robin between namespaces.
    permits: FairSemaphore<Option<String>>,
    /// The earliest time at which the next diagnosis may start.
    next_start: Arc<Mutex<Instant>>,
    /// Which built-in add-ons, such as DNS and the Ingress proxy, are enabled.
    built_ins: BuiltIns,
}

impl Problems {
    pub fn new(built_ins: BuiltIns) -> Self {
        Problems {
            built_ins,
            permits: FairSemaphore::new(1),
            next_start: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Builds the report. `may_list` tells which resources the user may list. `failing_services`
    /// queries the Ingress proxy's error rates, and yields the Services whose requests all fail.
    pub async fn report(
        &self,
        store: &Store,
        namespace: Option<String>,
        may_list: MayList,
        failing_services: impl Future<Output = Result<BTreeSet<ObjectName>, ApiError>>,
    ) -> Result<Value, ApiError> {
        // Without routes, no request can fail, so the query is skipped. `failing` is `None` if the
        // query failed or timed out, and the report is then marked as incomplete.
        let failing = if has_routes(&store.snapshot(), namespace.as_deref(), &may_list) {
            timeout(RATES_TIMEOUT, failing_services)
                .await
                .ok()
                .and_then(Result::ok)
        } else {
            Some(BTreeSet::new())
        };
        let built_ins = self.built_ins;
        let diagnosis = self.run_throttled(store, namespace.clone(), move |snapshot| {
            let started = Instant::now();
            let certificates = tls_secrets::report(&snapshot, namespace.as_deref())
                .into_iter()
                .map(|certificate| Certificate {
                    secret: ObjectName::new(certificate.namespace, certificate.name),
                    not_before: certificate.not_before,
                    not_after: certificate.not_after,
                });
            let lacks_rates = failing.is_none();
            let request = Request {
                namespace: namespace.as_deref(),
                now: caravel_api::time::now(),
                may_list: &*may_list,
                is_overdue: &|| started.elapsed() > MAX_DURATION,
                certificates: &Vec::from_iter(certificates),
                failing_services: &failing.unwrap_or_default(),
                built_ins,
            };
            let mut report = caravel_health::diagnose(&snapshot, &request);
            if lacks_rates {
                report
                    .incomplete
                    .insert("the Ingress proxy's error rates are not available".to_owned());
            }
            serde_json::to_value(report)
        });
        diagnosis.await
    }

    /// Runs `diagnose` on a blocking thread, once the previous diagnosis and its pause are over.
    pub async fn run_throttled(
        &self,
        store: &Store,
        namespace: Option<String>,
        diagnose: impl FnOnce(Snapshot) -> serde_json::Result<Value> + Send + 'static,
    ) -> Result<Value, ApiError> {
        let permit = self.permits.acquire(&namespace).await;
        let next_start = self.next_start.clone();
        let start = *next_start.lock();
        sleep_until(start).await;
        let snapshot = store.snapshot();
        let task = spawn::blocking(move || {
            // The thread holds the permit, because it keeps running if the request is cancelled.
            let _permit = permit;
            let started = Instant::now();
            let report = diagnose(snapshot);
            *next_start.lock() = Instant::now() + PAUSE_FACTOR * started.elapsed();
            report
        });
        task.await
            .map_err(ApiError::internal)?
            .map_err(ApiError::internal)
    }
}

/// Whether there is an Ingress, HTTPRoute or GRPCRoute of a kind that the user may list.
fn has_routes(snapshot: &Snapshot, namespace: Option<&str>, may_list: &MayList) -> bool {
    let catalog = snapshot.catalog();
    let mut routes = catalog
        .stored()
        .filter(|kind| matches!(kind.kind.as_str(), "Ingress" | "HTTPRoute" | "GRPCRoute"));
    routes.any(|kind| snapshot.list(&kind.prefix(namespace)).next().is_some() && may_list(kind))
}
