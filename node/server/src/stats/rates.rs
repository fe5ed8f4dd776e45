//! Derives CPU usage rates from successive samples of cumulative counters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The shortest interval between two samples. A rate over a shorter interval would be noise, so a
/// sample that comes sooner is ignored.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Rates(Mutex<BTreeMap<String, Sample>>);

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    cpu_nanos: u64,
    rate: Option<u64>,
}

impl Rates {
    /// Drops the samples of pods and containers that are not in `known`. The samples of the machine
    /// (the empty ID) and of other cgroups (paths) are kept.
    pub fn retain(&self, known: &BTreeSet<&str>) {
        let mut samples = self.0.lock();
        samples.retain(|id, _| id.is_empty() || id.starts_with('/') || known.contains(id.as_str()));
    }

    /// The latest rate in nanocores, or `None` before the second sample. `id` is a container's ID,
    /// a pod's UID, another cgroup's path, or empty for the whole machine.
    pub fn of(&self, id: &str) -> Option<u64> {
        self.0.lock().get(id)?.rate
    }

    /// Adds a sample of the counter `id`, and updates its rate.
    pub fn add_sample(&self, id: &str, cpu_nanos: u64, now: Instant) {
        let mut samples = self.0.lock();
        let last = samples.get(id).copied();
        // A counter that decreased was reset.
        let last = last.filter(|last| last.cpu_nanos <= cpu_nanos);
        let rate = match last {
            None => None,
            Some(last) if now.duration_since(last.at) < MIN_SAMPLE_INTERVAL => return,
            Some(last) => {
                let elapsed = now.duration_since(last.at).as_nanos();
                let used = u128::from(cpu_nanos - last.cpu_nanos);
                u64::try_from(used * 1_000_000_000 / elapsed).ok()
            }
        };
        let sample = Sample {
            at: now,
            cpu_nanos,
            rate,
        };
        samples.insert(id.to_owned(), sample);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_derived_from_samples_that_are_far_enough_apart() {
        let rates = Rates::default();
        let start = Instant::now();
        // Each sample has its time in seconds, the counter in CPU seconds, and the expected rate in
        // nanocores.
        for (seconds, cpu, rate) in [
            (0, 1, None),
            (1, 2, None),
            (10, 3, Some(200_000_000)),
            // Too soon after the last sample, so the rate is repeated.
            (11, 9, Some(200_000_000)),
            (20, 3, Some(0)),
            // The counter was reset.
            (30, 1, None),
            (40, 2, Some(100_000_000)),
        ] {
            let at = start + Duration::from_secs(seconds);
            rates.add_sample("a", cpu * 1_000_000_000, at);
            assert_eq!(rates.of("a"), rate, "after {seconds} s");
        }
        rates.retain(&BTreeSet::new());
        assert_eq!(rates.of("a"), None);
    }
}
