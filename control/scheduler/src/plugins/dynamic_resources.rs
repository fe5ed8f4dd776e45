//! The scheduler plugin `DynamicResources`. It accepts only the nodes on which the pod's
//! ResourceClaims are already allocated or can be allocated. `pod.devices.demand` describes the
//! devices that the pod needs, and is `None` if it needs none.

use super::{Filter, Score, Verdict};
use crate::cache::cluster::{Change, Cluster, NodeView};
use crate::cache::pod::PodView;

/// Every rejection is `unresolvable`, which means that preemption is not tried. As in upstream,
/// preemption does not free devices.
pub fn filter<'a>(pod: &'a PodView, cluster: &'a Cluster) -> Option<Filter<'a>> {
    let demand = pod.devices.demand.as_ref()?;
    Some(Box::new(|node| {
        match demand.evaluate(node.location(), &node.allocatable, &cluster.devices) {
            Ok(()) => Verdict::Fits,
            Err(reason) => Verdict::Unfit {
                reasons: vec![reason.into()],
                unresolvable: true,
            },
        }
    }))
}

pub fn score<'a>(pod: &'a PodView, _: &'a Cluster, _: &[&'a NodeView]) -> Option<Score<'a>> {
    let demand = pod.devices.demand.as_ref()?;
    Some(Box::new(|node| demand.score(&node.name)))
}

/// The queueing hint: whether `change` can help a pod that this filter rejected.
pub fn helps(_: &PodView, change: Change<'_>) -> bool {
    matches!(change, Change::Node { before, after }
        if before.labels != after.labels || before.allocatable != after.allocatable)
}

/// The advice to the user for a rejected node.
pub fn advice(_: &PodView, node: &NodeView) -> Vec<String> {
    vec![format!(
        "compare kubectl get resourceclaims with kubectl get resourceslices --field-selector spec.nodeName={}",
        node.name
    )]
}
