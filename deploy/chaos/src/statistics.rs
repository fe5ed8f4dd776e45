//! Summarizes the *checks* during one fault of a chaos test. A check is a request or command that
//! is repeated to show whether the application works, and a [`Sample`] is its result.
//!
//! A *gap* lasts from the start of a failed check until the next check has passed. Times are
//! seconds since the fault's injection, so they are negative before it. For example:
//!
//! ```text
//! start of the check   0     1     2     3       each check takes 0.5 s
//! result               pass  fail  fail  pass    the gap is from 1 to 3.5, the recovery takes 3.5
//! ```

use serde::Serialize;

/// Failed checks that are fewer than this many seconds apart form one *burst*, which is reported as
/// one line.
const BURST_SEPARATION_SECONDS: f64 = 3.0;
/// A check that passes also counts as a gap if it takes this many seconds longer than the slowest
/// check before the fault.
const STALL_SECONDS: f64 = 1.0;

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Sample {
    /// The time at which the check started.
    pub at: f64,
    /// How long the check took.
    pub seconds: f64,
    /// The reason, if the check failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Statistics {
    pub checks: usize,
    pub failed_checks: usize,
    pub longest_gap_seconds: f64,
    /// The time from the injection until the end of the last gap, or `None` if that gap never
    /// ended.
    pub recovery_seconds: Option<f64>,
}

impl Sample {
    pub(crate) fn end(&self) -> f64 {
        self.at + self.seconds
    }
}

pub(crate) fn round_to_millis(seconds: f64) -> f64 {
    (seconds * 1000.0).round() / 1000.0
}

impl Statistics {
    /// Summarizes `samples`, which are ordered by their start times. Those that ended before the
    /// injection are not counted. `end` is the time at which the observation ended.
    pub(crate) fn of(samples: &[Sample], end: f64) -> Self {
        let mut statistics = Self::default();
        // `gap_start` is set while a gap is open. `recovery` is the end of the latest closed gap.
        let (mut gap_start, mut recovery) = (None, 0.0_f64);
        let mut longest: f64 = 0.0;
        for sample in samples.iter().filter(|sample| sample.end() >= 0.0) {
            statistics.checks += 1;
            if sample.error.is_some() {
                statistics.failed_checks += 1;
                gap_start.get_or_insert(sample.at);
            } else if let Some(start) = gap_start.take() {
                recovery = sample.end();
                longest = longest.max(recovery - start);
            }
        }
        // A check that hung before it passed can be a gap too.
        for (stall_start, stall_end) in stalls(samples) {
            recovery = stall_end.max(recovery);
            longest = longest.max(stall_end - stall_start);
        }
        // A gap that is still open lasts until the end of the observation.
        let open_gap = end - gap_start.unwrap_or(end);
        statistics.longest_gap_seconds = round_to_millis(longest.max(open_gap));
        statistics.recovery_seconds = gap_start.is_none().then_some(round_to_millis(recovery));
        statistics
    }

    pub(crate) fn failed_percent(&self) -> f64 {
        100.0 * self.failed_checks as f64 / self.checks.max(1) as f64
    }
}

/// Returns the start and end of each period in which a check hung before it passed. A period starts
/// anew whenever another check passes: if one check runs from 1 to 9 and another passes at 4, the
/// period is from 4 to 9.
fn stalls(samples: &[Sample]) -> Vec<(f64, f64)> {
    let mut passed = Vec::from_iter(samples.iter().filter(|sample| sample.error.is_none()));
    passed.sort_by(|one, other| one.end().total_cmp(&other.end()));
    let before = passed.iter().filter(|sample| sample.end() < 0.0);
    let slowest_before = before.map(|sample| sample.seconds).fold(0.0, f64::max);
    let mut last_end = f64::MIN;
    let mut periods = Vec::new();
    for sample in passed {
        let (start, end) = (sample.at.max(last_end), sample.end());
        if end - start > slowest_before + STALL_SECONDS {
            periods.push((start, end));
        }
        last_end = end;
    }
    periods
}

/// Returns the start time and a description of each burst of failed checks. The description has the
/// burst's first error.
pub(crate) fn bursts(samples: &[Sample]) -> Vec<(f64, String)> {
    let is_counted = |sample: &&Sample| sample.error.is_some() && sample.end() >= 0.0;
    let failed = Vec::from_iter(samples.iter().filter(is_counted));
    let describe = |burst: &[&Sample]| {
        let (first, last) = (burst[0], burst[burst.len() - 1]);
        let error = first.error.as_deref().unwrap_or_default();
        let text = match burst.len() {
            1 => format!("a check fails: {error}"),
            count => format!(
                "{count} checks fail within {:.1} s: {error}",
                last.at - first.at
            ),
        };
        (first.at.max(0.0), text)
    };
    let bursts = failed.chunk_by(|one, next| next.at - one.end() < BURST_SEPARATION_SECONDS);
    bursts.map(describe).collect()
}

/// Builds a sample for each character: `.` passes, and `x` fails. The checks start one second apart
/// from -2 s on, and each takes 0.5 s.
#[cfg(test)]
pub(crate) fn samples(pattern: &str) -> Vec<Sample> {
    let sample = |(index, mark): (usize, char)| Sample {
        at: index as f64 - 2.0,
        seconds: 0.5,
        error: (mark == 'x').then(|| "refused".to_owned()),
    };
    pattern.chars().enumerate().map(sample).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_and_recovery_follow_from_the_checks() {
        for (pattern, checks, failed_checks, longest_gap_seconds, recovery_seconds) in [
            ("", 0, 0, 0.0, Some(0.0)),
            // A failure before the injection does not count.
            ("x.....", 4, 0, 0.0, Some(0.0)),
            ("..xx..", 4, 2, 2.5, Some(2.5)),
            // The gaps are from 0 to 3.5 and from 5 to 6.5.
            ("..xxx..x..", 8, 4, 3.5, Some(6.5)),
            // The last gap starts at 3, and is still open when the observation ends at 10.
            ("..x..xxx", 6, 4, 7.0, None),
        ] {
            let expected = Statistics {
                checks,
                failed_checks,
                longest_gap_seconds,
                recovery_seconds,
            };
            assert_eq!(
                Statistics::of(&samples(pattern), 10.0),
                expected,
                "{pattern}"
            );
        }
    }

    #[test]
    fn a_check_that_hangs_is_a_gap_unless_others_pass() {
        // The fourth check hangs from second 1 to 9. In the longer pattern, others pass meanwhile.
        for (pattern, gap, recovery) in [("....", 8.0, 9.0), ("............", 0.0, 0.0)] {
            let mut samples = samples(pattern);
            samples[3].seconds = 8.0;
            let statistics = Statistics::of(&samples, 10.0);
            assert_eq!(
                (statistics.longest_gap_seconds, statistics.recovery_seconds),
                (gap, Some(recovery))
            );
        }
    }

    #[test]
    fn close_failures_are_one_burst() {
        let expected = [
            (0.0, "3 checks fail within 3.0 s: refused".to_owned()),
            (8.0, "a check fails: refused".to_owned()),
        ];
        assert_eq!(bursts(&samples("x.xx.x....x")), expected);
    }
}
