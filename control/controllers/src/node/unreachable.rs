//! The nodes whose heartbeats have stopped. A pod there may still run, and cannot be started or stopped.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::Node;

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::node::fields::condition;
use crate::query::summary::{Summaries, Summary};

#[derive(PartialEq)]
struct Unreachable;

impl Summary for Unreachable {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        (condition(node, "Ready")?.status == "Unknown").then_some(Unreachable)
    }
}

pub(crate) fn is_unreachable(cluster: &Cluster, node: &str) -> bool {
    cluster
        .view::<Summaries<Unreachable>>()
        .get(&ObjectName::cluster(node))
        .is_some()
}

/// The pods of a node that has become unreachable, or no longer is.
pub(crate) fn affected_pods<'a>(changed: &Changed<'a>) -> Vec<&'a Arc<Entry>> {
    if !Unreachable::has_changed(changed) {
        return Vec::new();
    }
    super::pods_on(changed.cluster, &changed.meta().name).collect()
}
