//! Load balancing: chooses the pod for each attempt of a request. A retry prefers another node, and
//! a pod that could not be reached is avoided for a while.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// While one request tests a failed pod again, the other requests keep avoiding the pod for this
/// long.
const RETEST_PERIOD: Duration = Duration::from_secs(3);
/// While a request waits for its response, it checks at this interval whether the pod's node has
/// become unreachable.
const REACHABILITY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The pods among which a request's backend is chosen.
#[derive(Clone, Copy)]
pub(crate) struct Pods<'a> {
    pub addresses: &'a [SocketAddr],
    /// A hash of each pod's node name, or empty if the nodes are unknown.
    pub nodes: &'a [u32],
    pub failures: Option<&'a Failures>,
    pub preference: Option<Preference>,
}

/// The pod that session affinity selects for a request.
#[derive(Clone, Copy)]
pub(crate) struct Preference {
    pub pod: SocketAddr,
    /// Whether the request must go to this pod even if it has failed.
    pub is_strict: bool,
}

/// The pods of one Service port that could not be reached, shared by all workers.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    /// Whether `avoided_until` has entries, so that requests to a healthy Service take no lock.
    has_entries: AtomicBool,
    /// The pods that a request failed to reach, and until when new requests avoid each.
    avoided_until: Mutex<BTreeMap<SocketAddr, Instant>>,
    /// The pods whose whole node is unreachable, sorted. Requests in flight to them can give up.
    unreachable: Mutex<Box<[SocketAddr]>>,
}

impl Failures {
    pub fn add(&self, pod: SocketAddr, avoid_for: Duration) {
        self.change(|pods| _ = pods.insert(pod, Instant::now() + avoid_for));
    }

    pub fn remove(&self, pod: SocketAddr) {
        if self.has_entries.load(Relaxed) {
            self.change(|pods| _ = pods.remove(&pod));
        }
    }

    /// Forgets the pods that are not in `endpoints`, which must be sorted.
    pub fn retain(&self, endpoints: &[SocketAddr]) {
        self.change(|pods| pods.retain(|pod, _| endpoints.binary_search(pod).is_ok()));
    }

    pub fn set_unreachable(&self, mut pods: Vec<SocketAddr>) {
        pods.sort_unstable();
        *self.unreachable.lock() = pods.into();
    }

    pub fn unreachable(&self) -> Box<[SocketAddr]> {
        self.unreachable.lock().clone()
    }

    /// Completes once the pod's node is unreachable. It sleeps before each check, so a fast request
    /// never takes the lock, which all worker threads share.
    pub async fn until_unreachable(&self, pod: SocketAddr) {
        loop {
            tokio::time::sleep(REACHABILITY_CHECK_INTERVAL).await;
            if self.unreachable.lock().binary_search(&pod).is_ok() {
                return;
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<SocketAddr, Instant>)) {
        let mut pods = self.avoided_until.lock();
        change(&mut pods);
        self.has_entries.store(!pods.is_empty(), Relaxed);
    }

    /// Whether a request may go to `pod`. After the pod's back-off, one request is let through to
    /// test it.
    fn admit(&self, pod: SocketAddr) -> bool {
        if !self.has_entries.load(Relaxed) {
            return true;
        }
        let (mut pods, now) = (self.avoided_until.lock(), Instant::now());
        match pods.get_mut(&pod) {
            Some(until) if now < *until => return false,
            Some(until) => *until = now + RETEST_PERIOD,
            None => {}
        }
        true
    }
}

impl<'a> Pods<'a> {
    pub fn at(addresses: &'a [SocketAddr]) -> Self {
        Self {
            addresses,
            nodes: &[],
            failures: None,
            preference: None,
        }
    }

    /// Returns the index of the next pod to try after those in `tried`. `sequence` is a counter
    /// that differs for each request.
    pub fn choose(&self, sequence: u64, tried: &[usize]) -> Option<usize> {
        /// The most pods that are considered for one attempt.
        const CANDIDATES: u64 = 32;
        const LARGE_PRIMES: [u64; 4] = [2_147_483_647, 1_000_000_007, 998_244_353, 104_395_303];
        // `admit` has a side effect: after a failed pod's back-off, it accepts only one request,
        // which must then test the pod. So each search below takes the first pod that is admitted.
        let admit = |index: &usize| {
            self.failures
                .is_none_or(|failures| failures.admit(self.addresses[*index]))
        };
        // A strict preference applies to every attempt. Any other applies only to the first
        // attempt, and only if the pod is healthy.
        if let Some(Preference { pod, is_strict }) = self.preference
            && let Some(index) = self.addresses.iter().position(|address| *address == pod)
            && (is_strict || (tried.is_empty() && admit(&index)))
        {
            return Some(index);
        }
        // The candidates are the pods at `start`, `start + step` and so on, modulo `count`.
        let count = u64::try_from(self.addresses.len()).ok()?;
        if count == 0 {
            return None;
        }
        // All Services share the counter `sequence`. Of two Services that are requested in turn,
        // one gets only even numbers, and could use only half of its pods. So `start` is a hash.
        let start = sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
        // `step` is a prime larger than `count`, so the two have no common factor, and no pod is
        // visited twice. `step` differs between requests, so that the requests for a failed pod do
        // not all go to the same other pod.
        let step = LARGE_PRIMES[(sequence % 4) as usize];
        let mut candidates =
            (0..count.min(CANDIDATES)).map(|number| ((start + number * step) % count) as usize);
        let untried = || candidates.clone().filter(|index| !tried.contains(index));
        let is_on_another_node = |index: &usize| {
            tried
                .iter()
                .all(|other| self.nodes.get(*other) != self.nodes.get(*index))
        };
        // In order of preference, take a healthy pod on a node that was not tried, a healthy pod
        // that was not tried, a healthy pod that was tried, or an unhealthy pod that was not tried.
        let best = untried()
            .filter(is_on_another_node)
            .find(admit)
            .or_else(|| untried().find(admit))
            .or_else(|| tried.iter().copied().find(admit))
            .or_else(|| untried().next());
        // Every candidate was tried and is unhealthy, so go through them again.
        best.or_else(|| candidates.nth(tried.len() % self.addresses.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn addresses() -> Vec<SocketAddr> {
        Vec::from_iter((0..4).map(|pod| ([10, 0, 0, pod], 80).into()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_goes_to_a_healthy_pod_on_another_node() {
        let addresses = addresses();
        // Each constant is the `is_strict` of a session affinity for pod 0.
        const PREFERS_0: Option<bool> = Some(false);
        const REQUIRES_0: Option<bool> = Some(true);
        // Columns: the pods that failed earlier, the pods already tried for this request, the
        // session affinity, and the pods that may be chosen. Only pod 3 is on another node.
        #[rustfmt::skip] // a table
        let cases = [
            (&[][..], &[][..], None, &[0, 1, 2, 3][..]),
            (&[], &[0], None, &[3]),
            (&[0, 1], &[], None, &[2, 3]),
            (&[0, 3], &[0], None, &[1, 2]),
            // A healthy pod that was tried is better than a failed one.
            (&[1, 2, 3], &[0], None, &[0]),
            // If all pods have failed, any of them is tried.
            (&[0, 1, 2, 3], &[], None, &[0, 1, 2, 3]),
            (&[], &[], PREFERS_0, &[0]),
            (&[0], &[], PREFERS_0, &[1, 2, 3]),
            (&[0], &[0], REQUIRES_0, &[0]),
        ];
        for (failed, tried, is_strict, expected) in cases {
            let failures = Failures::default();
            for pod in failed {
                failures.add(addresses[*pod], RETEST_PERIOD);
            }
            let preference = is_strict.map(|is_strict| Preference {
                pod: addresses[0],
                is_strict,
            });
            let pods = Pods {
                addresses: &addresses,
                nodes: &[1, 1, 1, 2],
                failures: Some(&failures),
                preference,
            };
            let chosen =
                BTreeSet::from_iter((0..100).filter_map(|sequence| pods.choose(sequence, tried)));
            assert_eq!(
                Vec::from_iter(chosen),
                expected,
                "{failed:?} {tried:?} {is_strict:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_request_tries_a_failed_pod_again() {
        let (failures, pod) = (Failures::default(), addresses()[0]);
        failures.add(pod, Duration::from_secs(10));
        assert!(!failures.admit(pod));
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!([failures.admit(pod), failures.admit(pod)], [true, false]);
        failures.retain(&addresses()[1..]);
        assert!(failures.admit(pod));
    }
}
