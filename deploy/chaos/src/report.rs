//! The result of a chaos test. Its serialized form is the JSON report, and the submodules render it
//! as HTML, JUnit XML and text.
//!
//! A *check* is a request or command that is repeated to show whether the application works. A
//! *gap* is a period in which no check passes.

pub mod html;
pub mod junit;
mod markup;
mod plot;
#[cfg(test)]
mod tests;
pub mod text;

use crate::fault::Fault;
use crate::prediction::Prediction;
use crate::statistics::{Sample, Statistics};
use crate::verdict::Thresholds;
use serde::Serialize;

#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Whether every selected fault was injected, and the application survived each.
    pub passed: bool,
    /// Why the run ended without a verdict, if it did. For example, it may have been interrupted.
    pub error: Option<String>,
    /// A description of the check.
    pub check: String,
    pub seed: Option<u64>,
    pub thresholds: Thresholds,
    /// The duration of the whole run.
    pub seconds: f64,
    /// One episode for each fault that was tested.
    pub faults: Vec<Episode>,
    pub skipped: Vec<Skipped>,
}

/// The result of one fault on one host. Times are seconds since the fault's injection.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Episode {
    pub fault: Fault,
    pub host: String,
    pub passed: bool,
    /// The reasons why the application did not pass, such as an exceeded threshold.
    pub violations: Vec<String>,
    /// Whether the cluster recovered in time after the fault was repaired.
    pub settled: bool,
    #[serde(flatten)]
    pub statistics: Statistics,
    pub repaired_after_seconds: f64,
    /// The time from the injection until the cluster had recovered, or until the test gave up
    /// waiting for the recovery.
    pub seconds: f64,
    pub api_unavailable_seconds: f64,
    /// The impact that was predicted, before the fault, for a failure of this host.
    pub prediction: Prediction,
    pub timeline: Vec<Entry>,
    /// The number of entries that were left out of `timeline`.
    pub omitted_entries: usize,
    /// The results of the individual checks.
    pub samples: Vec<Sample>,
}

/// One line of the timeline.
#[derive(Debug, Serialize)]
pub struct Entry {
    /// The seconds since the fault's injection.
    pub at: f64,
    pub text: String,
}

/// A fault that was not injected, or whose test did not finish.
#[derive(Debug, Serialize)]
pub struct Skipped {
    pub fault: Fault,
    pub host: String,
}

const COLUMNS: [&str; 7] = [
    "Fault",
    "Host",
    "Result",
    "Failed checks",
    "Longest gap",
    "Recovery",
    "Predicted if the host dies",
];

impl Report {
    fn conclusion(&self) -> String {
        let failed = self.faults.iter().filter(|episode| !episode.passed).count();
        let (tried, seconds) = (self.faults.len(), self.seconds);
        let result = match &self.error {
            Some(error) => format!("INCOMPLETE: {error}"),
            None if self.passed => "PASSED".to_owned(),
            None => "FAILED".to_owned(),
        };
        if tried == 0 {
            return result;
        }
        let skipped = match self.skipped.len() {
            0 => String::new(),
            count => format!(", and {count} did not run"),
        };
        format!(
            "{result}. The application survived {} of {tried} faults in {seconds:.0} s{skipped}.",
            tried - failed
        )
    }
}

impl Episode {
    fn title(&self) -> String {
        format!("{} on {}", self.fault, self.host)
    }

    fn result(&self) -> &'static str {
        if self.passed { "passed" } else { "FAILED" }
    }

    /// The episode's values for [`COLUMNS`].
    fn cells(&self) -> [String; 7] {
        let statistics = &self.statistics;
        [
            self.fault.to_string(),
            self.host.clone(),
            self.result().to_owned(),
            format!("{} of {}", statistics.failed_checks, statistics.checks),
            format!("{:.1} s", statistics.longest_gap_seconds),
            statistics
                .recovery_seconds
                .map_or("never".to_owned(), |seconds| format!("{seconds:.1} s")),
            self.prediction.summary.clone(),
        ]
    }
}
