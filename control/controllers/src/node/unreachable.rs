//! Tracks the nodes whose heartbeats have stopped. A pod on such a node may still run, and cannot be started or
//! stopped.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_store::Entry;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::node::fields::condition;
use crate::query::summary::{Summaries, Summary};

#[derive(PartialEq)]
struct Unreachable {
    since: Option<Timestamp>,
}

impl Summary for Unreachable {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        let ready = condition(node, "Ready").filter(|ready| ready.status == "Unknown")?;
        Some(Unreachable {
            since: ready.last_transition_time.as_ref().map(|time| time.0),
        })
    }
}

pub(crate) fn is_unreachable(cluster: &Cluster, node: &str) -> bool {
    cluster
        .view::<Summaries<Unreachable>>()
        .get(&ObjectName::cluster(node))
        .is_some()
}

/// Whether the pod's node became unreachable after the pod was created. A pod that was created later is on that node
/// because its spec requires it, so its replacement would be too.
pub(crate) fn has_lost_node(cluster: &Cluster, pod: &Pod) -> bool {
    let nodes = cluster.view::<Summaries<Unreachable>>();
    let node = pod
        .spec
        .as_ref()
        .and_then(|spec| nodes.get(&ObjectName::cluster(spec.node_name.as_deref()?)));
    node.is_some_and(|node| {
        pod.metadata.creation_timestamp.as_ref().map(|time| time.0) <= node.since
    })
}

/// The pods of a node that has become unreachable, or no longer is.
pub(crate) fn affected_pods<'a>(changed: &Changed<'a>) -> Vec<&'a Arc<Entry>> {
    if !Unreachable::has_changed(changed) {
        return Vec::new();
    }
    super::pods_on(changed.cluster, &changed.meta().name).collect()
}
