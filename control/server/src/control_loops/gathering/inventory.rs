//! Looks up pods, Services and Ingresses in the store for the custom metrics adapter. The adapter
//! does not trust nodes, and uses these lookups to check the metrics that a node reports.

use caravel_adapter::Inventory;
use caravel_api::{Kind, Meta, ObjectName};
use caravel_ingress_rules::is_recorded_as_ours;
use caravel_store::{Index, Store};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::networking::v1::Ingress;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long the list of Ingress namespaces is cached, since a scrape of all nodes needs the same
/// list for every node.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);

/// An index of the Ingresses that the built-in proxy serves. It lists all of them under one key,
/// the empty string.
static SERVED_INGRESSES: Index<Ingress> =
    Index::new(|ingress| Vec::from_iter(is_recorded_as_ours(ingress).then(String::new)));

pub(super) struct StoreInventory {
    pub store: Store,
    /// The last result of `ingress_namespaces`, with the time when it was computed.
    pub cache: Mutex<Option<(Instant, Vec<String>)>>,
}

impl Inventory for StoreInventory {
    fn pods_on(&self, node: &str) -> Vec<Arc<Meta>> {
        let (snapshot, pods) = (self.store.snapshot(), Pod::resource_type().prefix(None));
        let bound = snapshot
            .on_node(node)
            .filter(|entry| pods.contains(&entry.key));
        bound.map(|entry| entry.meta.clone()).collect()
    }

    /// The namespaces that have a served Ingress, or a Service that a Gateway routes to.
    fn ingress_namespaces(&self) -> Vec<String> {
        if let Some((computed_at, known)) = self.cache.lock().as_ref()
            && computed_at.elapsed() < CACHE_LIFETIME
        {
            return known.clone();
        }
        let snapshot = self.store.snapshot();
        let ours = snapshot.lookup(&SERVED_INGRESSES, None, "");
        let mut namespaces = Vec::from_iter(ours.map(|entry| entry.meta.namespace.clone()));
        namespaces.extend(caravel_controllers::autoscaling::gateway_namespaces(
            &snapshot,
        ));
        namespaces.sort_unstable();
        namespaces.dedup();
        *self.cache.lock() = Some((Instant::now(), namespaces.clone()));
        namespaces
    }

    fn selects(&self, service: &str, pod: &Meta) -> bool {
        let name = ObjectName::new(pod.namespace.clone(), service);
        let Ok(Some(service)) = self.store.snapshot().get::<Service>(&name) else {
            return false;
        };
        let selector = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        selector.is_some_and(|selector| {
            !selector.is_empty()
                && selector
                    .iter()
                    .all(|(key, value)| pod.labels.get(key) == Some(value))
        })
    }
}
