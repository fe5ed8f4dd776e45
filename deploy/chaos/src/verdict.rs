//! Decides whether an application survived one fault of a chaos test. A *check* is a request or
//! command that is repeated to show whether the application works. A *gap* is a period in which no
//! check passes, and the *recovery* lasts from the fault's injection to the end of the last gap.

use crate::statistics::Statistics;
use serde::Serialize;

/// The limits for each fault. A value that equals its limit passes.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Thresholds {
    pub max_gap_seconds: f64,
    pub max_failed_percent: f64,
    pub max_recovery_seconds: Option<f64>,
}

impl Thresholds {
    /// Returns a sentence for each threshold that is exceeded.
    pub(crate) fn violations(&self, statistics: &Statistics) -> Vec<String> {
        let mut violations = Vec::new();
        if statistics.checks == 0 {
            violations.push("no check was completed".to_owned());
        }
        let (gap, limit) = (statistics.longest_gap_seconds, self.max_gap_seconds);
        if gap > limit {
            violations.push(format!(
                "the longest gap was {gap:.1} s, and --max-gap is {limit} s"
            ));
        }
        let (failed, limit) = (statistics.failed_percent(), self.max_failed_percent);
        if failed > limit {
            violations.push(format!(
                "{failed:.1}% of the checks failed, and --max-failed is {limit}%"
            ));
        }
        match (statistics.recovery_seconds, self.max_recovery_seconds) {
            (None, _) => violations.push("the checks did not pass again".to_owned()),
            (Some(recovery), Some(limit)) if recovery > limit => {
                violations.push(format!(
                    "the recovery took {recovery:.1} s, and --max-recovery is {limit} s"
                ));
            }
            _ => {}
        }
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeding_any_one_threshold_is_a_violation() {
        let thresholds = Thresholds {
            max_gap_seconds: 5.0,
            max_failed_percent: 10.0,
            max_recovery_seconds: Some(20.0),
        };
        for (checks, failed_checks, longest_gap_seconds, recovery_seconds, expected) in [
            (100, 10, 5.0, Some(20.0), ""),
            (
                100,
                11,
                5.0,
                Some(20.0),
                "11.0% of the checks failed, and --max-failed is 10%",
            ),
            (
                100,
                10,
                5.1,
                Some(20.0),
                "the longest gap was 5.1 s, and --max-gap is 5 s",
            ),
            (
                100,
                10,
                5.0,
                Some(21.0),
                "the recovery took 21.0 s, and --max-recovery is 20 s",
            ),
            (100, 1, 0.2, None, "the checks did not pass again"),
            (0, 0, 0.0, Some(0.0), "no check was completed"),
        ] {
            let statistics = Statistics {
                checks,
                failed_checks,
                longest_gap_seconds,
                recovery_seconds,
            };
            assert_eq!(thresholds.violations(&statistics).join("; "), expected);
        }
    }
}
