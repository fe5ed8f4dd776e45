//! The recent mean of a duration, computed from a cumulative count and sum.
//!
//! A *mark* is a copy of both counters. Two marks are kept, and once the newer mark is a minute
//! old, it replaces the older one. The mean covers the time since the older mark:
//!
//! ```text
//! call at   older mark   newer mark   the mean covers
//!   0 s     zero         0 s          all samples so far
//!  60 s     0 s          60 s         the last 60 s
//!  90 s     0 s          60 s         the last 90 s
//! 120 s     60 s         120 s        the last 60 s
//! ```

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

/// Each mark is `(count, sum)`.
struct Marks {
    older: (u64, Duration),
    newer: (u64, Duration),
    newer_taken_at: Instant,
}

impl RecentMean {
    /// The mean since the older mark, or `None` with too few samples. `current` is the histogram
    /// that holds the current count and sum.
    pub fn mean(&self, current: &Counted) -> Option<Duration> {
        let current_mark = (current.count, current.sum);
        let mut marks = self.0.lock();
        let marks = marks.get_or_insert(Marks {
            older: (0, Duration::ZERO),
            newer: current_mark,
            newer_taken_at: Instant::now(),
        });
        if marks.newer_taken_at.elapsed() >= SPAN {
            marks.older = marks.newer;
            marks.newer = current_mark;
            marks.newer_taken_at = Instant::now();
        }
        let (older_count, older_sum) = marks.older;
        let count = current.count.saturating_sub(older_count);
        let sum = current.sum.saturating_sub(older_sum);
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
        // The first 100 samples take 200 ms on average.
        let slow = recent.mean(&counted(100, 20_000));
        assert_eq!(slow, Some(Duration::from_millis(200)));
        // Each later minute adds 100 samples of 1 ms, and the slow ones drop out of the mean.
        for n in 1..=3 {
            tokio::time::advance(SPAN).await;
            recent.mean(&counted(100 + n * 100, 20_000 + n * 100));
        }
        let fast = recent.mean(&counted(500, 20_400));
        assert_eq!(fast, Some(Duration::from_millis(1)));
    }
}
