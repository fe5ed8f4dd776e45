//! Tracks the pods to which the Ingress proxy has open requests. These pods are reported, so that a
//! scale-down can remove other pods first (ADR 62).

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_scrape::changes::MAX_ITEMS;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A pod counts as busy once it has had open requests for this long. A shorter request finishes
/// within the pod's grace period, and would only cause needless reports.
const BUSY_AFTER: Duration = Duration::from_secs(1);

/// The open requests of one worker of the proxy, by pod IP. Each value is the time since which the
/// pod has had open requests, and their current number.
#[derive(Clone, Default)]
pub(crate) struct OpenRequests(Arc<Mutex<BTreeMap<IpAddr, (Instant, usize)>>>);

/// A request or a tunnel, which counts as open until this value is dropped.
pub(crate) struct OpenRequest {
    all: OpenRequests,
    pod: IpAddr,
}

impl OpenRequests {
    pub fn begin(&self, pod: IpAddr) -> OpenRequest {
        self.0
            .lock()
            .entry(pod)
            .or_insert_with(|| (Instant::now(), 0))
            .1 += 1;
        OpenRequest {
            all: self.clone(),
            pod,
        }
    }
}

/// Returns the busy pods of all workers. If there are too many to report, those that have been busy
/// the longest are kept.
pub(crate) fn busy_pods(workers: &[OpenRequests]) -> Vec<IpAddr> {
    let (now, mut pods) = (Instant::now(), Vec::new());
    for worker in workers {
        pods.extend(
            worker
                .0
                .lock()
                .iter()
                .map(|(pod, (since, _))| (*since, *pod)),
        );
    }
    pods.retain(|(since, _)| *since + BUSY_AFTER <= now);
    pods.sort_unstable();
    let mut seen = BTreeSet::new();
    pods.into_iter()
        .map(|(_, pod)| pod)
        .filter(|pod| seen.insert(*pod))
        .take(MAX_ITEMS)
        .collect()
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        if let Entry::Occupied(mut entry) = self.all.0.lock().entry(self.pod) {
            entry.get_mut().1 -= 1;
            if entry.get().1 == 0 {
                entry.remove();
            }
        }
    }
}
