//! The user's options for a chaos test, and their limits. A *check* is a request or command that is
//! repeated to show whether the application works. The *lab* is the cluster under test.

use crate::fault::{Fault, MAX_REACTION_WAIT_SECONDS};
use crate::verdict::Thresholds;
use anyhow::ensure;
use std::ffi::OsString;
use std::time::Duration;
use url::Url;

/// The maximum number of checks in one test. The result of each is kept in memory for the report.
const MAX_CHECKS: f64 = 5_000_000.0;

#[derive(Clone, Debug)]
pub enum Check {
    Url(Url),
    /// A program and its arguments.
    Command(Vec<OsString>),
}

#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// If this is empty, all faults that the lab supports are selected.
    pub faults: Vec<Fault>,
    /// If this is empty, all running servers and nodes are selected.
    pub hosts: Vec<String>,
    /// If set, the order of the faults is shuffled with this seed.
    pub seed: Option<u64>,
    /// The number of faults to inject. `None` injects each selected fault on each host once.
    pub rounds: Option<usize>,
}

#[derive(Clone, Debug)]
pub struct Options {
    pub check: Check,
    /// The time between two checks.
    pub interval: Duration,
    /// The time after which an unfinished check counts as failed.
    pub timeout: Duration,
    pub selection: Selection,
    /// How long each fault lasts. `None` selects each fault's default.
    pub duration: Option<Duration>,
    /// The time that the checks and the cluster get to recover after a fault has been removed.
    pub settle: Duration,
    /// The round-trip time of the fault `slow-link`.
    pub round_trip_ms: u64,
    /// The packet loss of the fault `lossy-link`.
    pub loss_percent: f64,
    pub thresholds: Thresholds,
}

impl Options {
    /// Fails if a value is out of range for a test that injects `steps` faults.
    pub(crate) fn validate(&self, steps: usize) -> anyhow::Result<()> {
        let (interval, settle) = (self.interval.as_secs_f64(), self.settle.as_secs_f64());
        // Without `--duration`, assume the longest wait for the cluster's reaction.
        let duration = self
            .duration
            .map_or(MAX_REACTION_WAIT_SECONDS, |given| given.as_secs_f64());
        let round_trip = self.round_trip_ms as f64;
        for (flag, value, range, range_text) in [
            ("--interval", interval, 0.02..=10.0, "20ms to 10s"),
            (
                "--timeout",
                self.timeout.as_secs_f64(),
                0.01..=60.0,
                "10ms to 1m",
            ),
            ("--duration", duration, 0.0..=3600.0, "at most 1h"),
            ("--settle", settle, 5.0..=3600.0, "5s to 1h"),
            ("--round-trip", round_trip, 0.0..=10_000.0, "at most 10s"),
            ("--loss", self.loss_percent, 0.0..=100.0, "0 to 100"),
            (
                "--max-failed",
                self.thresholds.max_failed_percent,
                0.0..=100.0,
                "0 to 100",
            ),
        ] {
            ensure!(range.contains(&value), "{flag} must be {range_text}");
        }
        ensure!(
            steps as f64 * (duration + settle) / interval <= MAX_CHECKS,
            "this run could make more than {MAX_CHECKS} checks: raise --interval, or lower --rounds or --duration"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_flag_that_is_out_of_range() {
        type Change = fn(&mut Options);
        // Columns: the change to the default options, the number of faults, and the first word of
        // the expected error. The last case fails with "this run could make more than ...".
        let cases: [(Change, usize, &str); 7] = [
            (|_| {}, 1000, ""),
            (|options| options.interval = Duration::ZERO, 1, "--interval"),
            (|options| options.timeout = Duration::MAX, 1, "--timeout"),
            (
                |options| options.duration = Some(Duration::MAX),
                1,
                "--duration",
            ),
            (|options| options.loss_percent = f64::NAN, 1, "--loss"),
            (
                |options| options.thresholds.max_failed_percent = -1.0,
                1,
                "--max-failed",
            ),
            (|options| options.interval /= 10, 1000, "this"),
        ];
        for (change, steps, expected) in cases {
            let mut options = Options {
                check: Check::Command(Vec::new()),
                interval: Duration::from_millis(200),
                timeout: Duration::from_secs(2),
                selection: Selection::default(),
                duration: None,
                settle: Duration::from_secs(90),
                round_trip_ms: 300,
                loss_percent: 10.0,
                thresholds: Thresholds::default(),
            };
            change(&mut options);
            let error = options.validate(steps).err().map(|error| error.to_string());
            assert_eq!(error.unwrap_or_default().split(' ').next(), Some(expected));
        }
    }
}
