//! Latency histograms with fixed buckets, which are cheap enough to update for every flush and commit.
//!
//! The metrics endpoint reads a copy of each histogram, and formats the copy itself.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The buckets' upper bounds in seconds, as in etcd's disk metrics. Longer durations count only towards the total.
pub const BOUNDS: [f64; 14] = [
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192,
];

/// A histogram that can be updated and read concurrently.
#[derive(Debug, Default)]
pub(crate) struct Durations {
    buckets: [AtomicU64; BOUNDS.len()],
    count: AtomicU64,
    micros: AtomicU64,
}

/// A copy of a histogram at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Counted {
    /// For each bound in [`BOUNDS`], the number of durations that were at most that long.
    pub cumulative: [u64; BOUNDS.len()],
    pub count: u64,
    pub sum: Duration,
}

impl Durations {
    pub fn add(&self, took: Duration) {
        self.add_all([took]);
    }

    /// Adds several durations, and updates each atomic counter only once.
    pub fn add_all(&self, all: impl IntoIterator<Item = Duration>) {
        // The extra last slot counts the durations beyond the last bound.
        let mut counts = [0; BOUNDS.len() + 1];
        let mut sum = Duration::ZERO;
        for took in all {
            let seconds = took.as_secs_f64();
            counts[BOUNDS.partition_point(|bound| *bound < seconds)] += 1;
            sum = sum.saturating_add(took);
        }
        for (bucket, count) in self.buckets.iter().zip(counts) {
            if count > 0 {
                bucket.fetch_add(count, Ordering::Relaxed);
            }
        }
        self.count.fetch_add(counts.iter().sum(), Ordering::Relaxed);
        let micros = u64::try_from(sum.as_micros()).unwrap_or(u64::MAX);
        self.micros.fetch_add(micros, Ordering::Relaxed);
    }

    pub fn read(&self) -> Counted {
        let mut so_far = 0;
        Counted {
            cumulative: std::array::from_fn(|at| {
                so_far += self.buckets[at].load(Ordering::Relaxed);
                so_far
            }),
            // A concurrent update may have reached the buckets, but not yet the count.
            count: self.count.load(Ordering::Relaxed).max(so_far),
            sum: Duration::from_micros(self.micros.load(Ordering::Relaxed)),
        }
    }
}

impl Counted {
    /// Returns the upper bound, in seconds, of the bucket that contains the quantile `share` (0 to
    /// 1). The result is 0 for an empty histogram, and infinite if the quantile is beyond the last
    /// bucket.
    #[must_use]
    pub fn quantile(&self, share: f64) -> f64 {
        if self.count == 0 {
            return 0.0;
        }
        let wanted = share * self.count as f64;
        let found = self
            .cumulative
            .iter()
            .position(|count| *count as f64 >= wanted);
        found.map_or(f64::INFINITY, |at| BOUNDS[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative() {
        let durations = Durations::default();
        for millis in [1, 3, 3, 20_000] {
            durations.add(Duration::from_millis(millis));
        }
        let counted = durations.read();
        assert_eq!(counted.cumulative[..4], [1, 1, 3, 3]);
        assert_eq!(counted.cumulative[BOUNDS.len() - 1], 3);
        assert_eq!(
            (counted.count, counted.sum),
            (4, Duration::from_millis(20_007))
        );
        assert_eq!(
            (counted.quantile(0.5), counted.quantile(0.75)),
            (0.004, 0.004)
        );
        assert!(counted.quantile(0.99).is_infinite());
        assert_eq!(Counted::default().quantile(0.5).to_bits(), 0);
    }
}
