//! Computes CPU rates from cumulative counters. Upstream: metrics-server's pkg/storage/pod.go and
//! types.go.
//!
//! A server scrapes each node periodically. `Series::next` divides the growth of a container's CPU
//! counter by the time between two samples:
//!
//! ```text
//! node's clock   CPU counter   rate
//! 100 s          10 s          none yet
//! 115 s          13 s          3 s / 15 s = 200 millicores
//! 3730 s         16 s          3 s / 15 s: the node's clock jumped, so the server's is used
//! ```

use std::time::Duration;

/// A new container gets a rate from its first sample, since its counter started at zero. The
/// container must be at least this old.
const MIN_FRESH_AGE: Duration = Duration::from_secs(10);
/// How far a node's clock may differ from this server's over one interval. Beyond that, the node's
/// clock is assumed to have jumped.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(500);
/// No rate is computed from samples that are further apart than this.
const MAX_GAP: Duration = Duration::from_secs(90);

/// One sample. Times are by the node's clock, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Point {
    pub at: i64,
    pub cpu_nanos: u64,
    /// Working set in bytes.
    pub memory: u64,
    /// The container's start time, if the node reports it. The CPU counter was zero then.
    pub started: Option<i64>,
}

/// Recent resource usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// CPU usage in nanocores, averaged over the window.
    pub cpu_nanos: u64,
    /// Working set in bytes, at the end of the window.
    pub memory: u64,
    /// The end of the window by the node's clock, in milliseconds since 1970.
    pub at: i64,
    pub window: Duration,
}

/// The latest sample of one container or node, and the CPU rate that led up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Series {
    pub last: Point,
    /// The rate in nanocores and the window over which it was computed, if there is a rate.
    rate: Option<(u64, Duration)>,
}

/// Bounds on the time between two samples by this server's clock. The exact time is unknown,
/// because the node took each sample at some point during a scrape request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub min: Duration,
    pub max: Duration,
}

impl Gap {
    /// Returns the time between two samples. `reported_ms`, the difference of the node's
    /// timestamps, is preferred, since the node knows best when it sampled. If it is outside
    /// the bounds, the node's clock has jumped, and the middle of the bounds is used.
    fn interval(self, reported_ms: i64) -> Duration {
        let reported = u64::try_from(reported_ms).map(Duration::from_millis);
        match reported {
            Ok(reported)
                if reported + CLOCK_TOLERANCE >= self.min
                    && reported <= self.max + CLOCK_TOLERANCE =>
            {
                reported
            }
            _ => (self.min + self.max) / 2,
        }
    }
}

impl Series {
    /// Returns the series after adding `point`. `previous` is the series so far, with the time
    /// between its last sample and `point`. `period` is the time between two scrapes.
    pub(crate) fn next(previous: Option<(&Self, Gap)>, point: Point, period: Duration) -> Self {
        // A new container's rate comes from this sample alone. Any other rate needs two samples.
        let rate = rate_since_start(point, period).or_else(|| {
            let (series, gap) = previous?;
            let last = series.last;
            let restarted = point.started.is_some_and(|started| started > last.at)
                && point.started != last.started;
            // The two samples are not comparable if the counter was reset, or if they are far
            // apart.
            if restarted || point.cpu_nanos < last.cpu_nanos || gap.min > MAX_GAP {
                return None;
            }
            // The node has sent the same sample again, so the rate stays as it is.
            if point == last {
                return series.rate;
            }
            let window = gap.interval(point.at.saturating_sub(last.at));
            rate_over(point.cpu_nanos - last.cpu_nanos, window)
        });
        Self { last: point, rate }
    }

    /// Returns the series after a measurement that the node took between two scrapes. `before` and
    /// `after` are the CPU counter at the start and the end of `window`, which ended at `at`.
    /// Returns `None` if the measurement is older than the last sample, or if the counter has
    /// decreased, as it does when the container restarts.
    pub(crate) fn after_measurement(
        &self,
        at: i64,
        [before, after]: [u64; 2],
        window: Duration,
    ) -> Option<Self> {
        let is_later = at > self.last.at && after >= self.last.cpu_nanos;
        if !is_later {
            return None;
        }
        let rate = rate_over(after.checked_sub(before)?, window)?;
        Some(Self {
            last: Point {
                at,
                cpu_nanos: after,
                ..self.last
            },
            rate: Some(rate),
        })
    }

    pub(crate) fn usage(&self) -> Option<Usage> {
        let (cpu_nanos, window) = self.rate?;
        Some(Usage {
            cpu_nanos,
            memory: self.last.memory,
            at: self.last.at,
            window,
        })
    }
}

/// Returns the average rate since the container started, if the container's age is at least
/// `MIN_FRESH_AGE` and less than `period`.
fn rate_since_start(point: Point, period: Duration) -> Option<(u64, Duration)> {
    let age = u64::try_from(point.at.saturating_sub(point.started?)).ok()?;
    let age = Duration::from_millis(age);
    if !(MIN_FRESH_AGE..period).contains(&age) {
        return None;
    }
    rate_over(point.cpu_nanos, age)
}

/// Returns the rate in nanocores and `window`, or `None` if `window` is shorter than a second.
fn rate_over(cpu_nanos: u64, window: Duration) -> Option<(u64, Duration)> {
    let rate = u128::from(cpu_nanos) * 1_000_000_000 / window.as_nanos().max(1);
    (window >= Duration::from_secs(1)).then_some((u64::try_from(rate).ok()?, window))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const PERIOD: Duration = Duration::from_secs(15);

    /// Builds a sample. All arguments are in seconds.
    fn point(at: i64, cpu: u64, started: Option<i64>) -> Point {
        Point {
            at: at * 1000,
            cpu_nanos: cpu * 1_000_000_000,
            memory: 7,
            started: started.map(|started| started * 1000),
        }
    }

    fn exactly(seconds: u64) -> Gap {
        let gap = Duration::from_secs(seconds);
        Gap {
            min: gap - Duration::from_millis(5),
            max: gap + Duration::from_millis(5),
        }
    }

    /// Returns the millicores and the window in seconds after a second sample.
    fn rate(first: Point, gap: Gap, second: Point) -> Option<(u64, u64)> {
        let first = Series::next(None, first, PERIOD);
        let usage = Series::next(Some((&first, gap)), second, PERIOD).usage()?;
        Some((usage.cpu_nanos / 1_000_000, usage.window.as_secs()))
    }

    #[test]
    fn rates() {
        let long_ago = Some(0);
        // The columns are the case, the first sample, the seconds between the samples by this
        // server's clock, the second sample, and the expected (millicores, window in seconds).
        for (case, first, gap, second, expected) in [
            (
                "busy",
                point(100, 10, long_ago),
                15,
                point(115, 13, long_ago),
                Some((200, 15)),
            ),
            (
                "idle",
                point(100, 10, long_ago),
                15,
                point(115, 10, long_ago),
                Some((0, 15)),
            ),
            (
                "unknown start time",
                point(100, 10, None),
                15,
                point(115, 13, None),
                Some((200, 15)),
            ),
            (
                "restarted",
                point(100, 10, long_ago),
                15,
                point(115, 11, Some(110)),
                None,
            ),
            (
                "restarted long enough ago",
                point(100, 10, long_ago),
                15,
                point(115, 6, Some(103)),
                Some((500, 12)),
            ),
            (
                "a counter that fell",
                point(100, 10, None),
                15,
                point(115, 1, None),
                None,
            ),
            (
                "a clock set forward",
                point(100, 10, long_ago),
                15,
                point(3715, 13, long_ago),
                Some((200, 15)),
            ),
            (
                "a clock set back",
                point(3700, 10, long_ago),
                15,
                point(115, 13, long_ago),
                Some((200, 15)),
            ),
            (
                "two missed scrapes",
                point(100, 10, long_ago),
                45,
                point(145, 19, long_ago),
                Some((200, 45)),
            ),
            (
                "samples too far apart",
                point(100, 10, long_ago),
                100,
                point(200, 19, long_ago),
                None,
            ),
        ] {
            assert_eq!(rate(first, exactly(gap), second), expected, "{case}");
        }
        // A slow response makes the bounds wide. The node's timestamps are within them, and are
        // used.
        let slow_response = Gap {
            min: Duration::from_secs(11),
            max: Duration::from_secs(19),
        };
        assert_eq!(
            rate(
                point(100, 10, long_ago),
                slow_response,
                point(112, 13, long_ago)
            ),
            Some((250, 12))
        );
    }

    #[test]
    fn a_first_sample_gives_a_rate_only_for_a_new_container() {
        let usage = |age: i64| Series::next(None, point(1000, 3, Some(1000 - age)), PERIOD).usage();
        assert_eq!(usage(9), None);
        assert_eq!(usage(12).unwrap().cpu_nanos, 250_000_000);
        assert_eq!(usage(15), None);
    }

    proptest! {
        /// Whatever clocks and counters do, a rate is never negative. Nor is it higher than if the
        /// counter's whole value had been used in one second.
        #[test]
        fn no_rate_is_absurd(first: (u32, u32, Option<u32>), second: (u32, u32, Option<u32>), gap in 1_u64..200) {
            let point = |(at, cpu, started): (u32, u32, Option<u32>)| Point {
                at: i64::from(at), cpu_nanos: u64::from(cpu), memory: 1, started: started.map(i64::from),
            };
            let (first, second) = (point(first), point(second));
            let before = Series::next(None, first, PERIOD);
            if let Some(usage) = Series::next(Some((&before, exactly(gap))), second, PERIOD).usage() {
                prop_assert!(usage.cpu_nanos <= second.cpu_nanos);
            }
        }
    }
}
