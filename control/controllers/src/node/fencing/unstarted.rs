//! Finds the fenced pods that were scheduled to a node after its last renewal.
//!
//! A node starts a fenced pod only after a renewal that lists the pod and shows no revocation of it.
//! A pod that the Lease does not list can therefore be revoked at any time, provided that the node
//! never saw it without the annotation. Admission ensures that for a pod without a `startTime`.

use std::collections::BTreeSet;

use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_pod::fencing::{ANNOTATION, is_requested};
use caravel_pod::placement::is_tolerated;
use caravel_pod::status::{condition, is_terminal};
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::cluster::Cluster;
use crate::node::pods_on;
use crate::query::mentions;

/// How long a node may leave its Lease unrenewed before its unstarted pods are revoked. This is two
/// renewal periods of a node without fenced pods. Safety does not depend on it.
pub(super) const SILENCE_SECONDS: i64 = 20;

/// A quick test that is true for every fenced pod, and avoids decoding most others.
pub(super) fn may_be_fenced(pod: &Entry) -> bool {
    mentions::word(pod, ANNOTATION)
}

/// The UIDs of the node's unstarted fenced pods.
pub(super) fn on(cluster: &Cluster, node: &str) -> Result<BTreeSet<String>, Undecodable> {
    let mut uids = BTreeSet::new();
    for entry in pods_on(cluster, node) {
        if may_be_fenced(entry) {
            let pod = entry.decode::<Pod>()?;
            if is_unstarted(&pod) && can_move(&pod) {
                uids.insert(pod.metadata.uid().to_owned());
            }
        }
    }
    if !uids.is_empty() && !enforces_fencing(cluster, node)? {
        uids.clear();
    }
    Ok(uids)
}

fn is_unstarted(pod: &Pod) -> bool {
    let start_time = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    is_requested(pod) && start_time.is_none() && !is_terminal(pod)
}

/// Whether a replacement would go to another node. One that names its node, or tolerates the taint
/// of a silent node, would be deleted again and again.
fn can_move(pod: &Pod) -> bool {
    let tolerations = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.tolerations.as_deref());
    condition(pod, "PodScheduled").is_some()
        && !is_tolerated(&super::taint(), tolerations.unwrap_or_default())
}

/// A stock kubelet ignores the annotation, and may have started the pod.
fn enforces_fencing(cluster: &Cluster, node: &str) -> Result<bool, Undecodable> {
    let node = cluster.get::<Node>(&ObjectName::cluster(node))?;
    let info = node
        .as_ref()
        .and_then(|node| node.status.as_ref()?.node_info.as_ref());
    Ok(info.is_some_and(|info| info.kubelet_version.contains("+caravel")))
}
