//! `VolumeBinding`: accepts only nodes that can reach the pod's bound volumes, and can bind or
//! provision its other volumes.

use caravel_controllers::storage::local_path::Fit;

use super::{Filter, PLUGINS, Verdict};
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;
use crate::volumes::NO_ROOM;

pub fn filter<'a>(pod: &'a PodView, cluster: &'a Cluster) -> Option<Filter<'a>> {
    if pod.volumes.allow_any_node() {
        return None;
    }
    let best = best_fit(pod, cluster);
    Some(Box::new(move |node| {
        let mut reasons = pod.volumes.refusals(node.location());
        if reasons.is_empty() && best.is_some_and(|best| pod.volumes.fit(node.location()) > best) {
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

/// Returns the best [`Fit`] among the nodes that could otherwise run the pod, or `None` if there is
/// nothing to compare. A `Fit` ranks how well the pod's new local-path volumes fit on a node's
/// disk, and lower is better.
///
/// The filter rejects every node with a worse `Fit`. A local volume cannot move to another node, so
/// disk space must outrank all scores. A fixed limit would not do: if the StorageClass allows
/// overcommitting, the pod must run even if its volume fits nowhere.
fn best_fit(pod: &PodView, cluster: &Cluster) -> Option<Fit> {
    if !pod.volumes.need_space() {
        return None;
    }
    let fits = cluster
        .nodes()
        .map(|node| (pod.volumes.fit(node.location()), node));
    let mut nodes = Vec::from_iter(fits);
    nodes.sort_by_key(|(fit, _)| *fit);
    if nodes.first()?.0 == nodes.last()?.0 {
        return None;
    }
    let others = PLUGINS
        .iter()
        .filter(|plugin| plugin.name != "VolumeBinding");
    let filters = Vec::from_iter(others.filter_map(|plugin| plugin.filter?(pod, cluster)));
    let passes = |node: &NodeView| filters.iter().all(|filter| filter(node) == Verdict::Fits);
    // As in `decide::search`, the pod must also fit beside the pods that are nominated to the node.
    let feasible = nodes.into_iter().find(|(_, node)| {
        pod.volumes.refusals(node.location()).is_empty()
            && passes(node)
            && cluster
                .with_nominated(node, pod)
                .is_none_or(|trial| passes(&trial))
    });
    feasible.map(|(fit, _)| fit)
}
