//! Copies a node's zone and region labels to the pods that are bound to it, or created on it. They
//! replace the pod's own values. Upstream: plugin/pkg/admission/podtopologylabels.

use crate::admission::{Admission, New, Old};
use caravel_api::{ApiError, Kind};
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

const LABELS: [&str; 2] = [
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

/// Labels a new pod that names its node.
pub(crate) fn label(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    if let Some(pod) = write.created::<Pod>(object)
        && let Some(node) = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref())
    {
        copy_labels(&write.snapshot, node, &mut pod.metadata);
    }
    Ok(())
}

/// Copies the labels to a pod or a Binding. A node that does not exist has none.
pub(crate) fn copy_labels(snapshot: &Snapshot, node: &str, to: &mut ObjectMeta) {
    let Some(node) = snapshot.entry(&Node::resource_type().key("", node)) else {
        return;
    };
    for name in LABELS {
        if let Some(value) = node.meta.labels.get(name) {
            let labels = to.labels.get_or_insert_default();
            labels.insert(name.to_owned(), value.to_owned());
        }
    }
}
