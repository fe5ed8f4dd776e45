//! `VolumeRestrictions`: rejects every node while another pod uses one of the pod's
//! `ReadWriteOncePod` claims.

use super::{Filter, Verdict};
use crate::cache::cluster::Cluster;
use crate::cache::pod::PodView;
use crate::cache::pod_info::PodInfo;

const IN_USE: &str =
    "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";

pub fn filter<'a>(pod: &'a PodView, cluster: &'a Cluster) -> Option<Filter<'a>> {
    if pod.volumes.exclusive_claims.is_empty() {
        return None;
    }
    let uses = |other: &PodInfo| i64::from(pod.shares_exclusive_claim(other));
    let placed = cluster.nodes().flat_map(|node| node.pods.values());
    let users: i64 = placed.map(|other| uses(other)).sum();
    Some(Box::new(move |node| {
        // During preemption, `node` is a copy with victims removed and nominated pods added, so
        // adjust the count by those.
        if users + node.trial_delta(uses) > 0 {
            Verdict::unschedulable(IN_USE)
        } else {
            Verdict::Fits
        }
    }))
}
