//! Tracks the nodes whose heartbeats have stopped. A pod on such a node may still be running, but
//! the cluster can neither start nor stop pods there.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_store::Entry;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::node::fields::condition;
use crate::query::summary::{Summaries, Summary};

/// A Node whose Ready condition is Unknown. The store caches this `Summary` for each such Node.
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

/// Whether the pod's node became unreachable after the pod was created. A pod that was created
/// later does not count. It can only be on an unreachable node because its spec demands that node,
/// so a replacement would be placed there too.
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

/// Returns the pods of the changed Node if the Node has just become unreachable or reachable.
pub(crate) fn affected_pods<'a>(changed: &Changed<'a>) -> Vec<&'a Arc<Entry>> {
    if !Unreachable::has_changed(changed) {
        return Vec::new();
    }
    super::pods_on(changed.cluster, &changed.meta().name).collect()
}
