//! Reduces objects to what a node's offline cache needs. That cache is a file from which the node
//! runs its pods while no API server is reachable. Heartbeats and other nodes' pods must not cause
//! the file to be rewritten. This module does no I/O.
//!
//! Most functions are a [`Trim`], named after the kind that they reduce.

use caravel_pod::status::is_terminal;
use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::{Node, NodeStatus, ObjectReference, Pod};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::snapshot::RESOURCE_VERSION;

/// The annotation of a mirror pod that holds the UID of its static pod.
const MIRROR: &str = "kubernetes.io/config.mirror";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Reduces an object, given this node's name. Returning `None` leaves the object out of the cache.
pub(crate) type Trim<K> = fn(K, &str) -> Option<K>;

/// Neutralizes the metadata that changes with every write: sets a constant `resourceVersion`, and
/// removes `managedFields`.
pub(crate) fn clear_volatile_metadata(metadata: &mut ObjectMeta) {
    metadata.resource_version = Some(RESOURCE_VERSION.into());
    metadata.managed_fields = None;
}

pub(crate) fn without_last_applied<K: Metadata<Ty = ObjectMeta>>(
    mut object: K,
    _: &str,
) -> Option<K> {
    if let Some(annotations) = &mut object.metadata_mut().annotations {
        annotations.remove(LAST_APPLIED);
    }
    Some(object)
}

pub(crate) fn static_uid(mirror: &Pod) -> Option<&String> {
    mirror.metadata.annotations.as_ref()?.get(MIRROR)
}

/// Leaves out terminated and deleted pods. A mirror pod is always kept, because its status may be
/// the only record that its static pod has finished.
pub(crate) fn pod(pod: Pod, _: &str) -> Option<Pod> {
    let is_finished = is_terminal(&pod) || pod.metadata.deletion_timestamp.is_some();
    (!is_finished || static_uid(&pod).is_some()).then_some(pod)
}

/// Removes the fields that change often: taints, cordoning, conditions, images, and all annotations
/// but those of the network. Of another node's status, only the addresses are kept.
pub(crate) fn node(mut node: Node, this_node: &str) -> Option<Node> {
    if let Some(annotations) = &mut node.metadata.annotations {
        annotations.retain(|key, _| key.starts_with("network.caravel.io/"));
    }
    if let Some(spec) = &mut node.spec {
        (spec.taints, spec.unschedulable) = (None, None);
    }
    let status = node.status.take().unwrap_or_default();
    node.status = Some(if node.metadata.name.as_deref() == Some(this_node) {
        NodeStatus {
            conditions: None,
            images: None,
            ..status
        }
    } else {
        NodeStatus {
            addresses: status.addresses,
            ..NodeStatus::default()
        }
    });
    Some(node)
}

pub(crate) fn target_pod(endpoint: &Endpoint) -> Option<&ObjectReference> {
    let target = endpoint.target_ref.as_ref();
    target.filter(|target| target.kind.as_deref() == Some("Pod"))
}

/// Leaves out the endpoints of other nodes' pods, because their addresses may belong to different
/// pods by the time the cache is used.
pub(crate) fn slice(mut slice: EndpointSlice, this_node: &str) -> Option<EndpointSlice> {
    (slice.metadata.annotations, slice.metadata.generation) = (None, None);
    let endpoints = slice.endpoints.as_mut()?;
    endpoints.retain(|endpoint| {
        target_pod(endpoint).is_none() || endpoint.node_name.as_deref() == Some(this_node)
    });
    for endpoint in endpoints
        .iter_mut()
        .filter(|endpoint| target_pod(endpoint).is_some())
    {
        // A change of a local pod's readiness must not cause the file to be rewritten.
        (endpoint.conditions, endpoint.hints) = (None, None);
    }
    endpoints.sort_by(|a, b| a.addresses.cmp(&b.addresses));
    (!endpoints.is_empty()).then_some(slice)
}

/// Removes the annotation that tells the Ingress proxy that Gateways are in use. Gateways are not
/// cached, so the proxy must not wait for them.
pub(crate) fn ingress_class(mut class: IngressClass, this_node: &str) -> Option<IngressClass> {
    if let Some(annotations) = &mut class.metadata.annotations {
        annotations.remove(caravel_ingress_rules::gateways::IN_USE);
    }
    without_last_applied(class, this_node)
}

/// Removes the status, and leaves out Ingresses that the built-in proxy does not serve.
pub(crate) fn ingress(mut ingress: Ingress, this_node: &str) -> Option<Ingress> {
    ingress.status = None;
    without_last_applied(ingress, this_node).filter(caravel_ingress_rules::is_recorded_as_ours)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    #[test]
    fn terminated_and_deleted_pods_are_left_out() {
        let mirror = json!({"annotations": {MIRROR: "u"}});
        let deleted = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        for (metadata, phase, is_kept) in [
            (json!({}), "Running", true),
            (json!({}), "Succeeded", false),
            (json!({}), "Failed", false),
            (deleted, "Running", false),
            (mirror, "Succeeded", true),
        ] {
            let json = json!({"metadata": metadata, "status": {"phase": phase}});
            let kept = pod(from_value(json.clone()).unwrap(), "own");
            assert_eq!(kept.is_some(), is_kept, "{json}");
        }
    }

    #[test]
    fn heartbeats_and_remote_pods_change_nothing() {
        let trimmed_node = |time: &str| {
            let conditions =
                json!([{"type": "Ready", "status": "True", "lastHeartbeatTime": time}]);
            let annotations = json!({caravel_api::storage::FREE_SPACE: time});
            let metadata = json!({"name": "own", "annotations": annotations});
            let json = json!({"metadata": metadata, "status": {"conditions": conditions}});
            node(from_value(json).unwrap(), "own")
        };
        assert!(trimmed_node("2026-01-01T00:00:00Z") == trimmed_node("2026-01-01T00:05:00Z"));

        let endpoint = |node: &str, ready: bool| json!({"addresses": ["10.42.0.2"], "nodeName": node, "targetRef": {"kind": "Pod"}, "conditions": {"ready": ready}});
        let trimmed_slice = |endpoints: &[Value]| {
            let json = json!({"addressType": "IPv4", "endpoints": endpoints});
            slice(from_value(json).unwrap(), "own")
        };
        let local = trimmed_slice(&[endpoint("own", true)]);
        assert!(local.is_some());
        assert!(local == trimmed_slice(&[endpoint("other", true), endpoint("own", false)]));
        assert!(trimmed_slice(&[endpoint("other", true)]).is_none());
        assert!(trimmed_slice(&[json!({"addresses": ["192.0.2.1"]})]).is_some());
    }
}
