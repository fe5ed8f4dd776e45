//! The store's pods and Services, against which the metrics that nodes report are checked.

use caravel_adapter::Inventory;
use caravel_api::{Kind, Meta, ObjectName};
use caravel_store::Store;
use k8s_openapi::api::core::v1::{Pod, Service};
use std::sync::Arc;

pub(super) struct Stored(pub Store);

impl Inventory for Stored {
    fn pods_on(&self, node: &str) -> Vec<Arc<Meta>> {
        let (snapshot, pods) = (self.0.snapshot(), Pod::row().prefix(None));
        let bound = snapshot
            .on_node(node)
            .filter(|entry| pods.contains(&entry.key));
        bound.map(|entry| entry.meta.clone()).collect()
    }

    fn selects(&self, service: &str, pod: &Meta) -> bool {
        let name = ObjectName::new(pod.namespace.clone(), service);
        let Ok(Some(service)) = self.0.snapshot().get::<Service>(&name) else {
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
