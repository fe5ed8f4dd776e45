//! A pod goes only where its ResourceClaims are allocated, or can be.

use super::{Filter, Score, Verdict};
use crate::cache::cluster::{Change, Cluster, NodeView};
use crate::cache::pod::PodView;

/// Preemption does not free devices, as upstream.
pub fn filter<'a>(pod: &'a PodView, cluster: &'a Cluster) -> Option<Filter<'a>> {
    let demand = pod.devices.demand.as_ref()?;
    Some(Box::new(|node| {
        match demand.judge(node.location(), &node.allocatable, &cluster.devices) {
            Ok(()) => Verdict::Fits,
            Err(reason) => Verdict::Unfit {
                reasons: vec![reason.into()],
                helpless: true,
            },
        }
    }))
}

pub fn score<'a>(pod: &'a PodView, _: &'a Cluster, _: &[&'a NodeView]) -> Option<Score<'a>> {
    let demand = pod.devices.demand.as_ref()?;
    Some(Box::new(|node| demand.score(&node.name)))
}

pub fn helps(_: &PodView, change: Change<'_>) -> bool {
    matches!(change, Change::Node { before, after }
        if before.labels != after.labels || before.allocatable != after.allocatable)
}

pub fn advice(_: &PodView, node: &NodeView) -> Vec<String> {
    vec![format!(
        "compare kubectl get resourceclaims with kubectl get resourceslices --field-selector spec.nodeName={}",
        node.name
    )]
}
