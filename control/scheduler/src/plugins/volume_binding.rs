//! `VolumeBinding`: accepts only nodes that can reach the pod's bound volumes, and can bind or
//! provision its other volumes.
//!
//! If the pod needs new local-path volumes, only the nodes with the best *disk rank* are accepted.
//! The rank ([`DiskRank`]) says how well those volumes fit on a node's disk, and lower is better.
//! For example, a node whose disk would be overcommitted is rejected if another feasible node has
//! room. If no feasible node has a better rank, the node is accepted, provided that the
//! StorageClass allows overcommitting.
//!
//! This is a filter and not a score, because a local volume cannot move to another node later.

use caravel_controllers::storage::local_path::Fit as DiskRank;

use super::{Filter, PLUGINS, Verdict};
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;
use crate::volumes::NO_ROOM;

pub fn filter<'a>(pod: &'a PodView, cluster: &'a Cluster) -> Option<Filter<'a>> {
    if pod.volumes.allow_any_node() {
        return None;
    }
    let best_rank = best_disk_rank(pod, cluster);
    Some(Box::new(move |node| {
        let mut reasons = pod.volumes.refusals(node.location());
        let is_worse_than = |rank: DiskRank| pod.volumes.disk_rank(node.location()) > rank;
        if reasons.is_empty() && best_rank.is_some_and(is_worse_than) {
            reasons.push(NO_ROOM);
        }
        if reasons.is_empty() {
            return Verdict::Fits;
        }
        Verdict::Unfit {
            reasons: reasons.into_iter().map(Into::into).collect(),
            unresolvable: true,
        }
    }))
}

/// Returns the lowest disk rank among the nodes that could otherwise run the pod. Returns `None` if
/// the pod needs no disk space, if all nodes have the same rank, or if no node is feasible.
fn best_disk_rank(pod: &PodView, cluster: &Cluster) -> Option<DiskRank> {
    if !pod.volumes.need_space() {
        return None;
    }
    let ranked = cluster
        .nodes()
        .map(|node| (pod.volumes.disk_rank(node.location()), node));
    let mut nodes = Vec::from_iter(ranked);
    nodes.sort_by_key(|(rank, _)| *rank);
    if nodes.first()?.0 == nodes.last()?.0 {
        return None;
    }
    let other_plugins = PLUGINS
        .iter()
        .filter(|plugin| plugin.name != "VolumeBinding");
    let filters = Vec::from_iter(other_plugins.filter_map(|plugin| plugin.filter?(pod, cluster)));
    let passes_other_filters =
        |node: &NodeView| filters.iter().all(|filter| filter(node) == Verdict::Fits);
    // As in `decide::search`, the pod must also fit beside the pods that are nominated to the node.
    let feasible = nodes.into_iter().find(|(_, node)| {
        pod.volumes.refusals(node.location()).is_empty()
            && passes_other_filters(node)
            && cluster
                .with_nominated(node, pod)
                .is_none_or(|trial| passes_other_filters(&trial))
    });
    feasible.map(|(rank, _)| rank)
}
