//! The recent mean of a duration, computed from a cumulative count and sum.
//!
//! A *mark* is a copy of both counters. Two marks are kept, and once the newer mark is a minute
//! old, it replaces the older one. The mean covers the time since the older mark.

use caravel_store::latency::Counted;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// With frequent calls, the mean covers between one and two of these spans.
const SPAN: Duration = Duration::from_secs(60);
/// The fewest samples for a meaningful mean.
const MIN_SAMPLES: u64 = 10;

/// The two marks, which the first call of [`RecentMean::mean`] sets.
#[derive(Default)]
pub(crate) struct RecentMean(Mutex<Option<Marks>>);

/// Each mark is `(count, sum)`. `at` is when the newer one was taken.
struct Marks {
    older: (u64, Duration),
    newer: (u64, Duration),
    at: Instant,
}

impl RecentMean {
    /// The mean since the older mark, or `None` with too few samples. `current` is the histogram
    /// that holds the current count and sum.
    pub fn mean(&self, current: &Counted) -> Option<Duration> {
        let seen = (current.count, current.sum);
        let mut marks = self.0.lock();
        let marks = marks.get_or_insert(Marks {
            older: (0, Duration::ZERO),
            newer: seen,
            at: Instant::now(),
        });
        if marks.at.elapsed() >= SPAN {
            marks.older = std::mem::replace(&mut marks.newer, seen);
            marks.at = Instant::now();
        }
        let count = seen.0.saturating_sub(marks.older.0);
        let sum = seen.1.saturating_sub(marks.older.1);
        (count >= MIN_SAMPLES).then(|| sum / u32::try_from(count).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn old_samples_do_not_count() {
        let counted = |count: u64, millis: u64| Counted {
            count,
            sum: Duration::from_millis(millis),
            ..Counted::default()
        };
        let recent = RecentMean::default();
        assert_eq!(recent.mean(&counted(5, 5)), None);
        let slow = recent.mean(&counted(100, 20_000));
        assert_eq!(slow, Some(Duration::from_millis(200)));
        for n in 1..=3 {
            tokio::time::advance(SPAN).await;
            recent.mean(&counted(100 + n * 100, 20_000 + n * 100));
        }
        let fast = recent.mean(&counted(500, 20_400));
        assert_eq!(fast, Some(Duration::from_millis(1)));
    }
}
