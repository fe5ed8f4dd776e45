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

/// The open requests of one worker of the proxy, by pod IP.
#[derive(Clone, Default)]
pub(crate) struct OpenRequests(Arc<Mutex<BTreeMap<IpAddr, Activity>>>);

struct Activity {
    /// The time since which the pod has had open requests without a break.
    since: Instant,
    open_requests: usize,
}

/// A request or a tunnel, which counts as open until this value is dropped.
pub(crate) struct OpenRequest {
    all: OpenRequests,
    pod: IpAddr,
}

impl OpenRequests {
    pub fn begin(&self, pod: IpAddr) -> OpenRequest {
        let mut by_pod = self.0.lock();
        let activity = by_pod.entry(pod).or_insert_with(|| Activity {
            since: Instant::now(),
            open_requests: 0,
        });
        activity.open_requests += 1;
        drop(by_pod);
        OpenRequest {
            all: self.clone(),
            pod,
        }
    }
}

/// Returns the busy pods of all workers. If there are too many to report, those that have been busy
/// the longest are kept.
pub(crate) fn busy_pods(workers: &[OpenRequests]) -> Vec<IpAddr> {
    let now = Instant::now();
    let mut busy = Vec::new();
    for worker in workers {
        for (pod, activity) in worker.0.lock().iter() {
            if activity.since + BUSY_AFTER <= now {
                busy.push((activity.since, *pod));
            }
        }
    }
    busy.sort_unstable();
    // Several workers may list the same pod.
    let mut seen = BTreeSet::new();
    let mut pods = Vec::new();
    for (_, pod) in busy {
        let is_new = seen.insert(pod);
        if is_new && pods.len() < MAX_ITEMS {
            pods.push(pod);
        }
    }
    pods
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        if let Entry::Occupied(mut entry) = self.all.0.lock().entry(self.pod) {
            entry.get_mut().open_requests -= 1;
            if entry.get().open_requests == 0 {
                entry.remove();
            }
        }
    }
}
