//! Collects what happens during one *episode* of a chaos test, which is one fault on one host, and
//! turns it into the episode's report.
//!
//! A [`Recording`] receives two kinds of input. A *check* is a request or command that shows
//! whether the application works, and its result is a `Sample`. A *snapshot* is the state of the
//! cluster's nodes and pods. The changes between snapshots form the *timeline*.
//!
//! The caller passes times as seconds on its own clock. In the timeline and in the report, times
//! are seconds since the fault's injection.

use crate::changes::{changes, new_warnings};
use crate::fault::{Fault, Reaction};
use crate::prediction::Prediction;
use crate::report::{Entry, Episode};
use crate::schedule::Step;
use crate::snapshot::Snapshot;
use crate::statistics::{Sample, Statistics, bursts, round_to_millis};
use crate::verdict::Thresholds;

/// The seconds for which checks must pass to count as steady. The report also includes the checks
/// of this many seconds before the injection.
const STEADY_SECONDS: f64 = 2.0;
const MAX_ENTRIES: usize = 300;
const MAX_TEXT_CHARS: usize = 300;
/// A warning that repeats within this many seconds is added to the timeline only once.
const REPEAT_WINDOW_SECONDS: f64 = 10.0;

#[derive(Default)]
pub(crate) struct Recording {
    samples: Vec<Sample>,
    /// The latest snapshot.
    pub cluster: Snapshot,
    /// The snapshot at the time of the injection.
    before: Snapshot,
    snapshot_requested_at: f64,
    api_down_since: Option<f64>,
    /// The total duration of the API outages that have ended.
    api_outage: f64,
    host: String,
    injected_at: Option<f64>,
    repaired_at: Option<f64>,
    /// The impact that `caravel doctor --what-if` predicted, which is compared with the snapshots.
    prediction: Prediction,
    timeline: Vec<Entry>,
    omitted_entries: usize,
}

/// The handling of a line that is repeated within [`REPEAT_WINDOW_SECONDS`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeats {
    Keep,
    Skip,
}

fn shortened(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}

impl Recording {
    pub fn new(host: &str, cluster: Snapshot) -> Self {
        Self {
            host: host.to_owned(),
            cluster,
            ..Self::default()
        }
    }

    /// Adds a check that started at `at` and took `seconds`. Checks must be added in the order in
    /// which they started.
    pub fn add_check(&mut self, at: f64, seconds: f64, error: Option<String>) {
        let error = error.as_deref().map(shortened);
        self.samples.push(Sample { at, seconds, error });
    }

    /// Adds the result of a request for a snapshot, which was made at `at` and ended at `end`.
    /// `None` means that the request failed.
    pub fn observe(&mut self, at: f64, end: f64, snapshot: Option<Snapshot>) {
        let Some(mut snapshot) = snapshot else {
            if self.api_down_since.is_none() {
                self.api_down_since = Some(at);
                self.note(at, "the API is unavailable");
            }
            return;
        };
        if let Some(since) = self.api_down_since.take() {
            self.api_outage += end - since;
            self.note(end, "the API is available");
        }
        snapshot.leader = snapshot.leader.or_else(|| self.cluster.leader.clone());
        for line in changes(&self.cluster, &snapshot) {
            self.note(end, &line);
        }
        for warning in new_warnings(&self.cluster, &snapshot) {
            self.add_line(end, warning, Repeats::Skip);
        }
        if let Some(injected_at) = self.injected_at
            && self.is_faulty()
        {
            let seconds = round_to_millis(end - injected_at);
            self.prediction
                .observe(&self.host, &self.before, &snapshot, seconds);
        }
        self.cluster = snapshot;
        self.snapshot_requested_at = at;
    }

    /// Adds a line to the timeline. Lines from before the injection are dropped.
    pub fn note(&mut self, at: f64, text: &str) {
        self.add_line(at, text, Repeats::Keep);
    }

    fn add_line(&mut self, at: f64, text: &str, repeats: Repeats) {
        let Some(injected_at) = self.injected_at else {
            return;
        };
        let (at, text) = (
            round_to_millis((at - injected_at).max(0.0)),
            shortened(text),
        );
        let is_repeated =
            |entry: &Entry| entry.text == text && at - entry.at < REPEAT_WINDOW_SECONDS;
        if repeats == Repeats::Skip && self.timeline.iter().any(is_repeated) {
            return;
        }
        if self.timeline.len() < MAX_ENTRIES {
            self.timeline.push(Entry { at, text });
        } else {
            self.omitted_entries += 1;
        }
    }

    pub fn inject(&mut self, at: f64, prediction: Prediction) {
        self.before = self.cluster.clone();
        self.prediction = prediction;
        self.injected_at = Some(at);
        self.api_outage = 0.0;
        self.note(at, "the fault is injected");
    }

    pub fn repair(&mut self, at: f64) {
        self.repaired_at = Some(at);
        self.note(at, "the fault is repaired");
    }

    pub fn is_faulty(&self) -> bool {
        self.injected_at.is_some() && self.repaired_at.is_none()
    }

    /// Whether the latest snapshot shows the cluster's reaction to `fault`: the node is NotReady,
    /// or its drain has finished.
    pub fn reaction(&self, fault: Fault) -> Reaction {
        let is_seen = match self.cluster.nodes.get(&self.host) {
            // Such a fault keeps the node from renewing its Lease.
            Some(node) if fault.silences_daemon() => !node.is_ready,
            Some(_) if fault == Fault::Drain => self.cluster.to_drain(&self.host).is_empty(),
            _ => return Reaction::NotExpected,
        };
        if is_seen {
            Reaction::SeenAfter(self.snapshot_requested_at - self.injected_at.unwrap_or_default())
        } else {
            Reaction::Awaited
        }
    }

    /// Whether the latest checks have passed for long enough, counting those that started after `since`.
    pub fn is_steady(&self, since: f64) -> bool {
        let latest = self.samples.iter().rev();
        let first = latest
            .take_while(|sample| sample.error.is_none() && sample.at >= since)
            .last();
        let (Some(first), Some(last)) = (first, self.samples.last()) else {
            return false;
        };
        last.end() - first.at >= STEADY_SECONDS
    }

    pub fn last_error(&self) -> Option<&str> {
        self.samples
            .iter()
            .rev()
            .find_map(|sample| sample.error.as_deref())
    }

    /// Returns a reason if the cluster has not recovered from the fault. Only a snapshot that was
    /// requested after `since` can show a recovery.
    pub fn unsettled(&self, since: f64) -> Option<String> {
        if self.api_down_since.is_some() || self.snapshot_requested_at < since {
            return Some("the API is unavailable".to_owned());
        }
        self.cluster.worse_than(&self.before)
    }

    /// Counts the failed checks and all checks since the injection.
    pub fn progress(&self) -> (usize, usize) {
        let injected_at = self.injected_at.unwrap_or_default();
        let counted = || {
            self.samples
                .iter()
                .filter(|sample| sample.end() >= injected_at)
        };
        (
            counted().filter(|sample| sample.error.is_some()).count(),
            counted().count(),
        )
    }

    /// Builds the report of an episode that ended at `end`. `unsettled` is the reason if the
    /// cluster had not recovered by then.
    pub fn finish(
        mut self,
        step: &Step,
        end: f64,
        unsettled: Option<String>,
        thresholds: &Thresholds,
    ) -> Episode {
        let injected_at = self.injected_at.unwrap_or(end);
        self.samples
            .retain(|sample| sample.end() >= injected_at - STEADY_SECONDS);
        for sample in &mut self.samples {
            sample.at = round_to_millis(sample.at - injected_at);
            sample.seconds = round_to_millis(sample.seconds);
        }
        // Add a line for each burst of failed checks.
        for (at, text) in bursts(&self.samples) {
            self.note(at + injected_at, &text);
        }
        self.timeline
            .sort_by(|one, other| one.at.total_cmp(&other.at));
        let statistics = Statistics::of(&self.samples, end - injected_at);
        let mut violations = thresholds.violations(&statistics);
        let is_settled = unsettled.is_none();
        violations.extend(unsettled.map(|why| format!("the lab did not settle: {why}")));
        let open_outage = end - self.api_down_since.unwrap_or(end);
        Episode {
            fault: step.fault,
            host: self.host,
            passed: violations.is_empty(),
            violations,
            settled: is_settled,
            statistics,
            repaired_after_seconds: round_to_millis(self.repaired_at.unwrap_or(end) - injected_at),
            seconds: round_to_millis(end - injected_at),
            api_unavailable_seconds: round_to_millis(self.api_outage + open_outage),
            prediction: self.prediction,
            timeline: self.timeline,
            omitted_entries: self.omitted_entries,
            samples: self.samples,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::parse_snapshot;
    use crate::statistics::samples;

    #[test]
    fn checks_are_steady_after_two_seconds_without_a_failure() {
        // A pattern has one check for each second from -2 s on: `.` passes, and `x` fails.
        for (pattern, since, expected) in [
            ("", -9.0, false),
            ("..", -9.0, false),
            ("x...", -9.0, true),
            ("...x", -9.0, false),
            (".....", 1.0, false),
        ] {
            let recording = Recording {
                samples: samples(pattern),
                ..Recording::default()
            };
            assert_eq!(recording.is_steady(since), expected, "{pattern}");
        }
    }

    #[test]
    fn the_times_in_a_report_are_relative_to_the_injection() {
        // `parse_snapshot` takes the names of nodes, with `:down` after a NotReady one.
        let mut recording = Recording::new("n", parse_snapshot("n m:down"));
        recording.observe(98.0, 98.0, Some(parse_snapshot("n m")));
        recording.inject(100.0, Prediction::default());
        assert_eq!(recording.reaction(Fault::Kill), Reaction::Awaited);
        for sample in samples("...xx..") {
            recording.add_check(sample.at + 100.0, sample.seconds, sample.error);
        }
        recording.observe(101.5, 102.0, None);
        recording.observe(103.0, 103.5, Some(parse_snapshot("n:down m")));
        assert_eq!(recording.reaction(Fault::Kill), Reaction::SeenAfter(3.0));
        assert_eq!(recording.reaction(Fault::Memory), Reaction::NotExpected);
        recording.repair(104.0);
        // No snapshot has been requested since time 104, which is reported as an unavailable API.
        assert_eq!(
            recording.unsettled(104.0).unwrap(),
            "the API is unavailable"
        );
        let unsettled = recording.unsettled(103.0);
        let host = caravel_lab::record::hosts(&[Default::default()], 1, 0).remove(0);
        let thresholds = Thresholds {
            max_gap_seconds: 5.0,
            max_failed_percent: 50.0,
            max_recovery_seconds: None,
        };
        let episode = recording.finish(
            &Step {
                fault: Fault::Kill,
                host,
            },
            105.0,
            unsettled,
            &thresholds,
        );
        let lines = episode
            .timeline
            .iter()
            .map(|entry| format!("{} {}", entry.at, entry.text));
        // Each line starts with its time in seconds since the injection.
        let expected = [
            "0 the fault is injected",
            "1 2 checks fail within 1.0 s: refused",
            "1.5 the API is unavailable",
            "3.5 the API is available",
            "3.5 n is NotReady",
            "4 the fault is repaired",
        ];
        assert_eq!(Vec::from_iter(lines), expected);
        assert_eq!(episode.api_unavailable_seconds, 2.0);
        assert_eq!(episode.statistics.recovery_seconds, Some(3.5));
        assert_eq!(
            episode.violations,
            ["the lab did not settle: n is NotReady"]
        );
    }
}
