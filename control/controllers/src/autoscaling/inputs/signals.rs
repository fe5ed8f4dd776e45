//! Turns the load that nodes report between scrapes into immediate evaluations (reconciles) of the
//! affected HorizontalPodAutoscalers.
//!
//! Nodes report sharp rises of load, and the Services for which their Ingress proxy has requests.
//! Such a Service is *in use*, and its autoscaler keeps at least one replica, even with
//! `minReplicas: 0`.
//!
//! A report of requests is accepted only for a Service that an Ingress or a Gateway routes to. So a
//! false report gives a compromised node no new power: the node could just as well send that
//! Service a real request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Kind as _, Meta, ObjectName, Selector};
use caravel_gateway::config::{Config, KEY};
use caravel_ingress_rules::traffic::LOAD_PERIOD;
use caravel_ingress_rules::{gateways, is_recorded_as_ours};
use caravel_store::{Entry, Index, Snapshot};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use k8s_openapi::api::networking::v1::Ingress;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::selection::Selectors;
use crate::autoscaling::BusyPods;
use crate::autoscaling::sleep::BY_SERVICE;

/// How long a report keeps a Service in use. Nodes repeat their reports within this time.
const IN_USE_PERIOD: Duration = LOAD_PERIOD.saturating_add(Duration::from_secs(3));

/// Indexes autoscalers by the `Kind/name` of the objects whose metrics they read.
static BY_OBJECT: Index<HorizontalPodAutoscaler> = Index::new(|hpa| {
    let sources = hpa.spec.metrics.iter().flatten();
    let objects = sources.filter_map(|metric| Some(&metric.object.as_ref()?.described_object));
    objects
        .map(|object| format!("{}/{}", object.kind, object.name))
        .collect()
});

/// Indexes the Ingresses of the built-in controller by the names of their backend Services.
static INGRESSES_BY_SERVICE: Index<Ingress> = Index::new(|ingress| {
    let Some(spec) = ingress
        .spec
        .as_ref()
        .filter(|_| is_recorded_as_ours(ingress))
    else {
        return Vec::new();
    };
    let paths = spec
        .rules
        .iter()
        .flatten()
        .flat_map(|rule| &rule.http)
        .flat_map(|http| &http.paths);
    let backends = paths.map(|path| &path.backend).chain(&spec.default_backend);
    backends
        .filter_map(|backend| Some(backend.service.as_ref()?.name.clone()))
        .collect()
});

/// Indexes the ConfigMaps in which the Gateway controller publishes routes for the proxies. A
/// ConfigMap has two index terms for each Service that it routes to: the Service's
/// `namespace/name`, and just its namespace.
static ROUTES_BY_SERVICE: Index<ConfigMap> = Index::of_entry(|entry| {
    let services = route_services(entry).unwrap_or_default().into_iter();
    services
        .flat_map(|service| [service.to_string(), service.namespace])
        .collect()
});

fn route_services(entry: &Arc<Entry>) -> Option<Vec<ObjectName>> {
    if !gateways::is_config(&entry.meta) {
        return None;
    }
    let config_map = entry.decode::<ConfigMap>().ok()?;
    match serde_json::from_str(config_map.data.as_ref()?.get(KEY)?).ok()? {
        Config::Route(route) => Some(
            route
                .services
                .into_iter()
                .map(|service| service.name)
                .collect(),
        ),
        Config::Gateway(_) => None,
    }
}

/// Whether a Gateway routes to `term`, which is a Service as `namespace/name`, or a namespace.
fn has_route(snapshot: &Snapshot, term: &str) -> bool {
    let mut routes = snapshot.lookup(&ROUTES_BY_SERVICE, Some(gateways::NAMESPACE), term);
    routes.next().is_some()
}

/// The namespaces with a Service that a Gateway routes to.
pub fn gateway_namespaces(snapshot: &Snapshot) -> Vec<String> {
    let namespaces = snapshot.list(&Namespace::resource_type().prefix(None));
    let names = namespaces.map(|entry| &entry.meta.name);
    names
        .filter(|name| has_route(snapshot, name))
        .cloned()
        .collect()
}

/// The state that is shared between the receivers of the nodes' reports and the autoscaler's loop.
#[derive(Default)]
pub struct Signals {
    /// The pods to which an Ingress proxy has open requests.
    pub busy_pods: Arc<BusyPods>,
    /// The pod selectors of the autoscalers that have a CPU metric.
    by_cpu: Mutex<Selectors>,
    /// For each autoscaler, until when one of its Services counts as in use.
    in_use_until: Mutex<BTreeMap<ObjectName, Instant>>,
    /// The autoscalers to evaluate at once. `arrived` is notified when one is added.
    due: Mutex<BTreeSet<ObjectName>>,
    arrived: Notify,
    came_into_use: Notify,
}

impl Signals {
    /// The autoscalers that read a pod's CPU.
    pub fn autoscalers_of(&self, pod: &Meta) -> Vec<ObjectName> {
        let selectors = self.by_cpu.lock().trie();
        selectors.matching(&pod.namespace, &pod.labels)
    }

    /// The autoscalers that read a metric of an object.
    pub fn autoscalers_describing(
        snapshot: &Snapshot,
        kind: &str,
        object: &ObjectName,
    ) -> Vec<ObjectName> {
        let term = format!("{kind}/{}", object.name);
        let entries = snapshot.lookup(&BY_OBJECT, Some(&object.namespace), &term);
        entries.map(|entry| entry.key.object()).collect()
    }

    /// Asks for an immediate evaluation of these autoscalers.
    pub fn evaluate(&self, autoscalers: impl IntoIterator<Item = ObjectName>) {
        let mut due = self.due.lock();
        due.extend(autoscalers);
        if !due.is_empty() {
            self.arrived.notify_one();
        }
    }

    /// Records that a Service has requests, so that its autoscaler keeps at least one replica.
    /// `is_waiting` means that requests are waiting, because the Service has no pod.
    pub fn in_use(&self, snapshot: &Snapshot, service: &ObjectName, is_waiting: bool) {
        let (namespace, name) = (Some(&*service.namespace), &*service.name);
        let mut ingresses = snapshot.lookup(&INGRESSES_BY_SERVICE, namespace, name);
        if ingresses.next().is_none() && !has_route(snapshot, &service.to_string()) {
            return;
        }
        // `BY_SERVICE` indexes the autoscalers by their Services.
        for entry in snapshot.lookup(&BY_SERVICE, namespace, name) {
            let (autoscaler, now) = (entry.key.object(), Instant::now());
            let previous_end = self
                .in_use_until
                .lock()
                .insert(autoscaler.clone(), now + IN_USE_PERIOD);
            let was_in_use = previous_end.is_some_and(|end| end > now);
            if is_waiting || !was_in_use {
                self.came_into_use.notify_waiters();
                self.evaluate([autoscaler]);
            }
        }
    }

    pub(crate) fn is_in_use(&self, autoscaler: &ObjectName) -> bool {
        let in_use_until = self.in_use_until.lock();
        let end = in_use_until.get(autoscaler);
        end.is_some_and(|end| *end > Instant::now())
    }

    pub(crate) async fn until_in_use(&self, autoscaler: &ObjectName) {
        loop {
            let changed = self.came_into_use.notified();
            if self.is_in_use(autoscaler) {
                return;
            }
            changed.await;
        }
    }

    /// Subscribes an autoscaler to the nodes' reports of CPU load, if the autoscaler has a CPU
    /// metric. `selector` selects the pods of its scale target.
    pub(crate) fn subscribe_to_cpu_reports(
        &self,
        name: &ObjectName,
        hpa: &HorizontalPodAutoscaler,
        selector: Option<&Selector>,
    ) {
        let reads_cpu = hpa.spec.metrics.iter().flatten().any(|metric| {
            metric
                .resource
                .as_ref()
                .is_some_and(|source| source.name == "cpu")
                || metric
                    .container_resource
                    .as_ref()
                    .is_some_and(|source| source.name == "cpu")
        });
        match selector.filter(|_| reads_cpu) {
            Some(selector) => self.by_cpu.lock().insert(name, selector),
            None => self.by_cpu.lock().remove(name),
        }
    }

    pub(crate) fn remove(&self, name: &ObjectName) {
        self.by_cpu.lock().remove(name);
        self.in_use_until.lock().remove(name);
    }

    pub(crate) fn clear(&self) {
        *self.by_cpu.lock() = Selectors::default();
        self.in_use_until.lock().clear();
    }

    /// Waits for autoscalers to evaluate. It is cancel-safe.
    pub(crate) async fn next(&self) -> BTreeSet<ObjectName> {
        self.arrived.notified().await;
        std::mem::take(&mut self.due.lock())
    }
}
