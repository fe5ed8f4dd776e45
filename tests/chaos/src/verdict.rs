//! Checks the *history* of a chaos run, the record of all client operations, and computes its
//! statistics. No acknowledged write may be lost, reads and writes must be linearizable, and
//! watches must deliver each change once and in order.
//!
//! Each update appends a unique value to its object. The objects at the end of the run therefore
//! show which writes took effect.

use crate::history::{Action, History, Mark, Operation, Outcome, Time};
use crate::linear::{self, Violation};
use crate::watchers::{Seen, Watched};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

mod restored;

/// The `last_kept` revision of a history from which no restore has discarded writes.
const ALL_KEPT: u64 = u64::MAX;

#[derive(Debug, Default)]
pub struct Verdict {
    pub operations: usize,
    pub acknowledged: usize,
    pub refused: usize,
    /// The number of writes whose client never learned the outcome.
    pub unknown: usize,
    /// The number of acknowledged writes that are missing from the objects at the end.
    pub lost: usize,
    /// The number of acknowledged writes that a restore discarded, because they were newer than its
    /// backup.
    pub after_backup: usize,
    /// The number of consistent reads that missed a write which was acknowledged before they began.
    pub stale: usize,
    pub keys: usize,
    /// For each fault that removed the leader, the milliseconds until writes succeeded again, or
    /// `None` if they never did.
    pub recoveries: Vec<Option<u64>>,
    pub watch: WatchFigures,
    /// A description of each violated invariant. The run has passed if there is none.
    pub violations: Vec<String>,
}

#[derive(Debug, Default)]
pub struct WatchFigures {
    pub watchers: usize,
    pub events: usize,
    pub relists: usize,
}

impl Verdict {
    /// Adds the results of another part of the same run.
    fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.refused += other.refused;
        self.unknown += other.unknown;
        self.lost += other.lost;
        self.after_backup += other.after_backup;
        self.stale += other.stale;
        self.keys += other.keys;
        self.violations.extend(other.violations);
    }
}

/// Checks the reads and writes. A run with a restore from a backup is split at the restore, and
/// `judge_part` checks each part. The watches are checked separately, by [`judge_watches`].
pub fn judge(history: &History) -> Verdict {
    let mut verdict = match &history.restored {
        None => judge_part(history, ALL_KEPT),
        Some(restored) => {
            let (before, after) = restored::split(history, restored);
            let mut verdict = judge_part(&before, restored.revision);
            verdict.add(judge_part(&after, ALL_KEPT));
            restored::check_objects_kept(&history.end, restored, &mut verdict.violations);
            verdict
        }
    };
    // A mark records something that was done to the cluster. `fault` means that it removed the
    // leader.
    let faults = history.marks.iter().filter(|mark| mark.fault);
    verdict.recoveries = faults
        .map(|mark| recovery(&history.operations, mark))
        .collect();
    verdict
}

/// Checks a history that does not span a restore. The acknowledged writes up to revision
/// `last_kept` must be in its final objects, and newer ones must not. `last_kept` is the backup's
/// revision for the part before a restore, and otherwise `ALL_KEPT`.
fn judge_part(history: &History, last_kept: u64) -> Verdict {
    let operations = &history.operations;
    let writes = || {
        operations
            .iter()
            .filter(|operation| operation.action != Action::Read)
    };
    let count = |outcome: Outcome| {
        writes()
            .filter(|operation| operation.outcome == outcome)
            .count()
    };
    let mut verdict = Verdict {
        operations: operations.len(),
        acknowledged: writes()
            .filter(|operation| operation.acknowledged().is_some())
            .count(),
        refused: count(Outcome::Refused),
        unknown: count(Outcome::Unknown),
        stale: count_stale_reads(operations),
        ..Verdict::default()
    };
    check_writes_kept(history, last_kept, &mut verdict);
    check_revision_order(operations, &mut verdict.violations);
    if verdict.stale > 0 {
        verdict
            .violations
            .push(format!("{} stale consistent reads", verdict.stale));
    }
    // Each object is an independent register, so linearizability is checked for each by itself.
    let mut by_key: BTreeMap<&str, Vec<Operation>> = BTreeMap::new();
    for operation in operations {
        by_key
            .entry(&operation.key)
            .or_default()
            .push(operation.clone());
    }
    verdict.keys = by_key.len();
    for (key, operations) in by_key {
        match linear::check(&operations) {
            Ok(()) => {}
            Err(Violation::NoValidOrder(stuck)) => verdict.violations.push(format!(
                "not linearizable: {key}, no order explains {stuck:?}"
            )),
            Err(Violation::Undecided) => verdict
                .violations
                .push(format!("not decided whether {key} is linearizable")),
        }
    }
    verdict
}

/// Checks that the final objects contain each acknowledged write once, and no refused write.
fn check_writes_kept(history: &History, last_kept: u64, verdict: &mut Verdict) {
    let final_objects: BTreeMap<&str, &[String]> = history
        .end
        .iter()
        .map(|object| (object.key.as_str(), &object.values[..]))
        .collect();
    for (key, values) in &final_objects {
        let mut distinct = BTreeSet::new();
        for value in *values {
            let is_first = distinct.insert(value);
            if !is_first {
                verdict
                    .violations
                    .push(format!("{value} was written to {key} twice"));
            }
        }
    }
    for operation in &history.operations {
        // Skip the reads, which write no value.
        let Some(value) = operation.value() else {
            continue;
        };
        let is_there = final_objects
            .get(operation.key.as_str())
            .is_some_and(|values| values.iter().any(|v| v == value));
        match operation.outcome {
            Outcome::Done { revision, .. } if revision > last_kept => {
                verdict.after_backup += 1;
                if is_there {
                    let violation = format!("later than the backup, but restored: {operation:?}");
                    verdict.violations.push(violation);
                }
            }
            Outcome::Done { .. } if !is_there => {
                verdict.lost += 1;
                verdict.violations.push(format!("lost: {operation:?}"));
            }
            Outcome::Refused | Outcome::Conflict | Outcome::Absent if is_there => {
                verdict
                    .violations
                    .push(format!("refused, but applied: {operation:?}"));
            }
            _ => {}
        }
    }
}

/// Checks that revisions follow real time, across all objects: a write that begins after another
/// was acknowledged has a higher revision.
fn check_revision_order(operations: &[Operation], violations: &mut Vec<String>) {
    let mut highest = 0;
    for (operation, phase) in in_time_order(operations) {
        match (phase, operation.acknowledged()) {
            (CallPhase::Returned, Some(revision)) => highest = highest.max(revision),
            // The events are in time order, so `highest` is the newest revision that had been
            // acknowledged when this write began.
            (CallPhase::Invoked, Some(revision)) if revision <= highest => {
                violations.push(format!(
                    "revision {highest} was acknowledged before this began: {operation:?}"
                ));
            }
            _ => {}
        }
    }
}

/// Counts the reads that return an older revision of an object than some client had seen before
/// they began.
fn count_stale_reads(operations: &[Operation]) -> usize {
    let mut newest: BTreeMap<&str, u64> = BTreeMap::new();
    let mut stale = 0;
    for (operation, phase) in in_time_order(operations) {
        let newest = newest.entry(&operation.key).or_default();
        // The history is complete, so a read's result is known at its start. The result is compared
        // with the newest revision that any client had received by then.
        match (phase, &operation.action, &operation.outcome) {
            (CallPhase::Returned, _, Outcome::Done { revision, .. }) => {
                *newest = (*newest).max(*revision)
            }
            (CallPhase::Invoked, Action::Read, Outcome::Done { revision, .. }) => {
                stale += usize::from(*revision < *newest)
            }
            (CallPhase::Invoked, Action::Read, Outcome::Absent) => {
                stale += usize::from(*newest > 0)
            }
            _ => {}
        }
    }
    stale
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CallPhase {
    Invoked,
    Returned,
}

/// Lists the start and the end of every operation, ordered by time.
fn in_time_order(operations: &[Operation]) -> impl Iterator<Item = (&Operation, CallPhase)> {
    let mut steps: Vec<(Time, CallPhase, usize)> = Vec::new();
    for (i, operation) in operations.iter().enumerate() {
        steps.push((operation.invoked, CallPhase::Invoked, i));
        steps.push((operation.returned, CallPhase::Returned, i));
    }
    steps.sort_unstable();
    steps
        .into_iter()
        .map(|(_, phase, i)| (&operations[i], phase))
}

/// The milliseconds from the start of `fault` to the first acknowledgment of a later write. The
/// write must have begun after the fault's injection began (`since`), and returned after the
/// injection was complete (`at`).
fn recovery(operations: &[Operation], fault: &Mark) -> Option<u64> {
    let after = operations.iter().filter(|operation| {
        operation.invoked >= fault.since
            && operation.returned >= fault.at
            && operation.acknowledged().is_some()
    });
    after
        .map(|operation| (operation.returned - fault.since) / 1_000_000)
        .min()
}

/// Checks that each watcher saw every change once and in order, except for the changes that it
/// skipped by relisting. `lagging_watchers` is the number of watchers that never saw the run's last
/// write.
pub fn judge_watches(
    watched: &Watched,
    history: &History,
    lagging_watchers: usize,
    verdict: &mut Verdict,
) {
    // A change is known if a watcher saw it, or if its write was acknowledged. `changes` maps a
    // revision to the object's name and the appended value.
    let mut all_revisions: BTreeSet<u64> = watched.changes.lock().keys().copied().collect();
    all_revisions.extend(
        history
            .operations
            .iter()
            .filter_map(Operation::acknowledged),
    );
    // At the revision of an acknowledged write, the watchers must have seen that very write.
    for operation in &history.operations {
        let changes = watched.changes.lock();
        let seen = operation
            .acknowledged()
            .and_then(|revision| changes.get(&revision));
        if seen.is_some_and(|(key, value)| {
            *key != operation.key || Some(value.as_str()) != operation.value()
        }) {
            verdict.violations.push(format!(
                "watchers saw {seen:?} at the revision of {operation:?}"
            ));
        }
    }
    verdict
        .violations
        .extend(watched.anomalies.lock().iter().cloned());
    verdict.watch.watchers = watched.watchers.len();
    for (watcher, seen) in watched.watchers.iter().enumerate() {
        let seen = seen.lock();
        verdict.watch.events += seen
            .iter()
            .filter(|item| matches!(item, Seen::Change(_)))
            .count();
        // A watcher's first list is not a relist.
        verdict.watch.relists += seen
            .iter()
            .filter(|item| matches!(item, Seen::Listed(_)))
            .count()
            .saturating_sub(1);
        let relist_error = history
            .restored
            .as_ref()
            .and_then(|restored| restored::check_relisted(&seen, restored).err());
        let contract_error = watch_contract(&seen, &all_revisions).err();
        for violation in contract_error.into_iter().chain(relist_error) {
            verdict
                .violations
                .push(format!("watcher {watcher}: {violation}"));
        }
    }
    if lagging_watchers > 0 {
        verdict.violations.push(format!(
            "{lagging_watchers} watchers never saw the last write"
        ));
    }
}

/// Checks one watcher's events against the revisions of all changes. With changes at 3, 5 and 8:
///
/// ```text
/// Listed(1), Change(3), Listed(8)   correct: the relist covers 5 and 8
/// Listed(1), Change(3), Change(8)   wrong: 5 is missing
/// Listed(3), Bookmark(5)            wrong: the change at 5 must precede this bookmark
/// ```
pub fn watch_contract(seen: &[Seen], all_revisions: &BTreeSet<u64>) -> Result<(), String> {
    // The revision up to which the watcher has all changes.
    let mut position = None;
    for item in seen {
        position = Some(match (*item, position) {
            // A relist skips the changes in between, but must not go back in time.
            (Seen::Listed(revision), Some(last)) if revision < last => {
                return Err(format!("listed revision {revision} after {last}"));
            }
            (Seen::Listed(revision), _) => revision,
            (_, None) => return Err("events before a list".to_owned()),
            (Seen::Change(revision), Some(last)) => {
                if revision <= last {
                    return Err(format!("revision {revision} came after {last}"));
                }
                if let Some(missed) = all_revisions.range(last + 1..revision).next() {
                    return Err(format!(
                        "revision {missed} never came: {revision} follows {last}"
                    ));
                }
                revision
            }
            (Seen::Bookmark(revision), Some(last)) => {
                if revision < last {
                    return Err(format!("a bookmark for {revision} came after {last}"));
                }
                if let Some(missed) = all_revisions.range(last + 1..revision + 1).next() {
                    return Err(format!(
                        "revision {missed} never came before the bookmark {revision}"
                    ));
                }
                revision
            }
        });
    }
    Ok(())
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let linear = self
            .violations
            .iter()
            .all(|violation| !violation.contains("linearizable"));
        write!(
            f,
            "{} operations on {} keys; writes: {} acknowledged, {} refused, {} unknown; lost {}; stale reads {}; linearizable {}",
            self.operations,
            self.keys,
            self.acknowledged,
            self.refused,
            self.unknown,
            self.lost,
            self.stale,
            if linear { "yes" } else { "NO" }
        )?;
        if self.after_backup > 0 {
            write!(f, "; {} later than the backup", self.after_backup)?;
        }
        let mut times: Vec<u64> = self.recoveries.iter().flatten().copied().collect();
        times.sort_unstable();
        if let Some(max) = times.last() {
            let p50 = times[times.len() / 2];
            write!(
                f,
                "; {} times without a leader, next write accepted after p50 {p50} ms, max {max} ms",
                times.len()
            )?;
        }
        let watch = &self.watch;
        if watch.watchers > 0 {
            write!(
                f,
                "; {} watchers saw {} events, {} re-lists",
                watch.watchers, watch.events, watch.relists
            )?;
        }
        for violation in self.violations.iter().take(10) {
            write!(f, "\n     WRONG: {violation}")?;
        }
        if self.violations.len() > 10 {
            write!(f, "\n     ... and {} more", self.violations.len() - 10)?;
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "verdict_tests.rs"]
mod tests;
