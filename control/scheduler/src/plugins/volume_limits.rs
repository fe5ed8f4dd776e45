//! `NodeVolumeLimits`: rejects nodes that would exceed a CSI driver's limit of attached volumes.

use caravel_api::ObjectName;

use super::{Filter, Verdict};
use crate::cache::cluster::{Change, Cluster};
use crate::cache::pod::PodView;

pub fn filter<'a>(pod: &'a PodView, _: &'a Cluster) -> Option<Filter<'a>> {
    let limits = pod.volumes.limits.as_ref()?;
    Some(Box::new(|node| {
        let claims_on_node = node.pods.values().flat_map(|pod| {
            let claims = pod.claims.iter();
            claims.map(|claim| ObjectName::new(pod.name.namespace.clone(), claim))
        });
        match limits.allow(&node.name, claims_on_node) {
            true => Verdict::Fits,
            false => Verdict::unschedulable("node(s) exceed max volume count"),
        }
    }))
}

/// The queueing hint: whether a pod that this filter rejected may fit after `change`. Two kinds of
/// change can help: the removal of a pod that uses any PVC, and a change of a storage object other
/// than a PVC.
pub fn helps(_: &PodView, change: Change<'_>) -> bool {
    // `uses_claim(None)` tests for any PVC. `Storage(None)` is a change of an object other than a
    // PVC.
    match change {
        Change::Pod { before, after, .. } => {
            after.is_none() && before.is_some_and(|pod| pod.uses_claim(None))
        }
        Change::Storage(claim) => claim.is_none(),
        _ => false,
    }
}
