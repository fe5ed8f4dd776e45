//! The backlog: changes that are in the Raft log, but are not yet written to the objects on disk.
//! This module decides when they are written.
//!
//! Changes are collected in *checkpoints*, which keep only the newest version of each object. A
//! checkpoint is deliberately written late, so that watches can resume after a restart: the store
//! then replays the unwritten changes from the log, which recreates their watch events. Under heavy
//! writes, checkpoints are written sooner. `span` and `lag` are settings in [`WriteBehind`].
//!
//! ```text
//!  0 s   the first change opens a checkpoint
//! 20 s   its last change arrives
//! 30 s   it closes (span = 30 s), and the next change opens another checkpoint
//! 95 s   it is written (lag = 75 s after its last change)
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::Key;
use tokio::time::Instant;

use crate::disk::record::Applied;
use crate::objects::entry::Entry;
use crate::objects::state::redo::Skipped;
use crate::raft::LogId;
use crate::store::config::WriteBehind;

/// A checkpoint is quiet if it has at most this many changes, and is small enough for one disk
/// write ([`WriteBehind::step`] bytes). It then collects changes for twice as long, so that an idle
/// cluster syncs less often and wears an SD card less.
const QUIET_CHANGES: usize = 64;
/// A checkpoint closes once it has more than this many *skipped* changes, such as refused writes.
/// Crash recovery needs their list, which must fit into one small record.
const MAX_SKIPPED: usize = 1024;
/// Keeps the replay at startup short. A checkpoint holds one version of an object, but a replay
/// rebuilds every version. So the oldest checkpoint is written at once if all versions together
/// exceed this many times [`WriteBehind::bytes`].
const REPLAY_FACTOR: usize = 8;
/// The bytes that each change counts for, in addition to its object's JSON.
const CHANGE_OVERHEAD_BYTES: usize = 32;

pub(super) struct Checkpoint {
    /// The newest version of each changed object, or `None` if it was deleted.
    pub changed: BTreeMap<Key, Option<Arc<Entry>>>,
    /// The changes that had no effect.
    pub skipped: Vec<Skipped>,
    /// The log position after the checkpoint's last change.
    pub applied: Applied,
    /// The size of `changed` and `skipped`.
    pub bytes: usize,
    /// The number of changes, including those that a later change has replaced.
    change_count: usize,
    /// The size of all versions that a replay would rebuild, including the replaced ones.
    replay_bytes: usize,
    first_change: Instant,
    last_change: Instant,
}

impl Checkpoint {
    fn new(now: Instant) -> Self {
        Self {
            changed: BTreeMap::new(),
            skipped: Vec::new(),
            applied: Applied::default(),
            bytes: 0,
            change_count: 0,
            replay_bytes: 0,
            first_change: now,
            last_change: now,
        }
    }

    /// Adds an object's new version, which replaces any older one.
    fn add_change(&mut self, key: Key, entry: Option<Arc<Entry>>) {
        let key_bytes = key.len();
        self.change_count += 1;
        self.bytes += key_bytes + cost(&entry);
        self.replay_bytes += cost(&entry);
        if let Some(older) = self.changed.insert(key, entry) {
            self.bytes -= key_bytes + cost(&older);
        }
    }

    fn add_skipped(&mut self, skipped: Vec<Skipped>) {
        self.change_count += skipped.len();
        self.bytes += size_of_val(&skipped[..]);
        self.skipped.extend(skipped);
    }

    /// The time from which the checkpoint takes no more changes.
    fn closes_at(&self, limits: &WriteBehind) -> Instant {
        if self.skipped.len() > MAX_SKIPPED {
            return self.last_change;
        }
        let is_quiet = self.change_count <= QUIET_CHANGES && self.bytes <= limits.step;
        let span = if is_quiet {
            limits.span * 2
        } else {
            limits.span
        };
        self.first_change + span
    }
}

/// The unwritten checkpoints, oldest first.
#[derive(Default)]
pub(super) struct Backlog {
    checkpoints: VecDeque<Checkpoint>,
    /// The sum of the checkpoints' `bytes`.
    pub bytes: usize,
}

impl Backlog {
    pub fn add(
        &mut self,
        changed: impl IntoIterator<Item = (Key, Option<Arc<Entry>>)>,
        skipped: Vec<Skipped>,
        applied: Applied,
        limits: &WriteBehind,
    ) {
        let now = Instant::now();
        // Continue the newest checkpoint if it is still open, and otherwise start a new one. The
        // checkpoint leaves the queue and `self.bytes` while it changes, and is put back below.
        let mut open = self
            .checkpoints
            .pop_back_if(|newest| now < newest.closes_at(limits))
            .unwrap_or_else(|| Checkpoint::new(now));
        self.bytes -= open.bytes;
        for (key, entry) in changed {
            open.add_change(key, entry);
        }
        open.add_skipped(skipped);
        open.applied = applied;
        open.last_change = now;
        self.bytes += open.bytes;
        self.checkpoints.push_back(open);
    }

    /// The time until the oldest checkpoint is due, if there is one.
    pub fn due_in(&self, limits: &WriteBehind) -> Option<Duration> {
        let oldest = self.checkpoints.front()?;
        let replay_bytes: usize = self
            .checkpoints
            .iter()
            .map(|checkpoint| checkpoint.replay_bytes)
            .sum();
        if replay_bytes > REPLAY_FACTOR * limits.bytes {
            return Some(Duration::ZERO);
        }
        // The checkpoint must be closed, and its last change must be `lag` old.
        let due = oldest
            .closes_at(limits)
            .max(oldest.last_change + limits.lag);
        Some(due.saturating_duration_since(Instant::now()))
    }

    pub fn take_oldest(&mut self) -> Option<Checkpoint> {
        let oldest = self.checkpoints.pop_front()?;
        self.bytes -= oldest.bytes;
        Some(oldest)
    }

    /// The last log entry whose changes are in the backlog.
    pub fn end(&self) -> Option<LogId> {
        self.checkpoints.back()?.applied.log_id
    }
}

/// The size of an object's JSON, plus a fixed overhead.
pub(super) fn cost(entry: &Option<Arc<Entry>>) -> usize {
    entry.as_ref().map_or(0, |entry| entry.json.len()) + CHANGE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::{Encoded, Revision};

    #[test]
    fn the_versions_that_a_replay_rebuilds_are_bounded() {
        let (mut backlog, limits) = (Backlog::default(), WriteBehind::default());
        let json = format!(r#"{{"metadata":{{}},"x":"{}"}}"#, "x".repeat(1 << 20));
        let key = Key::from("/registry/large");
        let entry = Entry::new(key.clone(), Revision(1), &Encoded::new(json).unwrap());
        let change = (key, Some(Arc::new(entry)));
        // The default `limits.bytes` is 16 MiB, so a replay may rebuild 128 MiB. Each version is a
        // little larger than 1 MiB.
        for versions in 1..=128 {
            backlog.add([change.clone()], Vec::new(), Applied::default(), &limits);
            let is_due = backlog.due_in(&limits) == Some(Duration::ZERO);
            assert_eq!(is_due, versions == 128, "{versions} versions");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_checkpoint_is_written_once_its_last_change_is_older_than_the_lag() {
        // Each case has the number of changes that are made every ten seconds, and the seconds at
        // which checkpoints are written. The second case is the example in the module's
        // documentation. The first is quiet, so its checkpoints stay open for 60 seconds.
        for (changes, expected) in [(1, &[125, 185][..]), (100, &[95, 125, 155, 185])] {
            let (mut backlog, limits) = (Backlog::default(), WriteBehind::default());
            let mut written = Vec::new();
            for second in 0..200 {
                if second % 10 == 0 {
                    let changed = vec![(Key::from("/registry/lease"), None); changes];
                    backlog.add(changed, Vec::new(), Applied::default(), &limits);
                }
                if backlog.due_in(&limits) == Some(Duration::ZERO) {
                    assert_eq!(backlog.take_oldest().unwrap().changed.len(), 1);
                    written.push(second);
                }
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(written, expected, "{changes} changes");
        }
    }
}
