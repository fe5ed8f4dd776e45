//! Resolves the selectors of a pod that depend on other objects: its default selector for topology
//! spread, and the namespace selectors of its affinity terms.
//!
//! A pod without its own spread constraints is spread among its *peers*: the pods of the same
//! Services and controller. The default selector selects those peers. Upstream:
//! `plugins/helper/spread.go` (`DefaultSelector`).

use std::collections::BTreeMap;

use caravel_api::selector::Selector;
use caravel_api::{Kind, Meta, ObjectMetaExt, ObjectName};
use caravel_controllers::query::selectors::selecting;
use caravel_store::Snapshot;
use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Namespace, Pod, ReplicationController, Service};

use crate::cache::affinity::SpreadRule;
use crate::cache::pod::PodView;

/// Fills in the pod's default spread selector and constraints, and resolves its namespace
/// selectors.
pub fn resolve_selectors(view: &mut PodView, pod: &Pod, cluster: &Snapshot) {
    if view.spread.is_empty() {
        view.peer_selector = peer_selector(pod, cluster);
        // If the scheduler's configuration has default constraints, apply them to the peers.
        // Otherwise `view.peer_selector` stays set, and the built-in defaults use it.
        if let Some(rules) = &view.args.default_spread
            && let Some(peers) = view.peer_selector.take()
        {
            let for_peers = |rule: &SpreadRule| SpreadRule {
                selector: peers.clone(),
                ..rule.clone()
            };
            view.spread = rules.iter().map(for_peers).collect();
        }
    }
    view.info
        .resolve_namespaces(|selector| namespaces(selector, cluster));
}

/// The namespaces that a selector selects by their labels.
pub fn namespaces(selector: &Selector, cluster: &Snapshot) -> Vec<String> {
    let selected = cluster.select(&Namespace::resource_type().prefix(None), selector);
    selected.map(|entry| entry.meta.name.clone()).collect()
}

/// Returns the selector of the pod's peers, or `None` if the pod has neither a Service nor a
/// controller.
fn peer_selector(pod: &Pod, cluster: &Snapshot) -> Option<Selector> {
    let meta = Meta {
        namespace: pod.metadata.namespace().to_owned(),
        labels: pod.metadata.labels.clone().unwrap_or_default().into(),
        ..Meta::default()
    };
    let mut service_labels = BTreeMap::new();
    for name in selecting::<Service>(&cluster.clone().into(), &meta) {
        let service = cluster.get::<Service>(&name).ok().flatten();
        let selector = service.and_then(|service| service.spec.as_ref()?.selector.clone());
        service_labels.extend(selector.unwrap_or_default());
    }
    let mut all = Selector::from_map(&service_labels);
    if let Some(owned) = controller_selector(pod, cluster) {
        all.requirements.extend(owned.requirements);
    }
    (!all.is_empty()).then_some(all)
}

/// The selector of the pod's controller, if that is a ReplicaSet, a StatefulSet or a
/// ReplicationController.
fn controller_selector(pod: &Pod, cluster: &Snapshot) -> Option<Selector> {
    let owner = pod
        .metadata
        .owner_references
        .iter()
        .flatten()
        .find(|owner| owner.controller == Some(true))?;
    let name = ObjectName::new(pod.metadata.namespace.clone()?, owner.name.clone());
    match owner.kind.as_str() {
        "ReplicaSet" => {
            let controller = cluster.get::<ReplicaSet>(&name).ok().flatten()?;
            Selector::from_label_selector(Some(&controller.spec.selector)).ok()
        }
        "StatefulSet" => {
            let controller = cluster.get::<StatefulSet>(&name).ok().flatten()?;
            Selector::from_label_selector(Some(&controller.spec.selector)).ok()
        }
        "ReplicationController" => {
            let controller = cluster.get::<ReplicationController>(&name).ok().flatten()?;
            Some(Selector::from_map(
                controller.spec.as_ref()?.selector.as_ref()?,
            ))
        }
        _ => None,
    }
}
