//! Write-behind: persists objects after their writes were acknowledged, and only the newest version
//! of each key.
//!
//! The Raft log already has every change. Changes are collected in *checkpoints*, and [`backlog`]
//! decides when one is due. The disk thread (`Writer`) then writes the checkpoint in small *steps*
//! between its other jobs. It writes one record before the steps, and one after them:
//!
//! ```text
//! `begin_checkpoint`   redo record:      "objects may be as new as entry 120"
//! `write_step`         objects:          a, b | c, d | e      (a few in each step)
//! `end_checkpoint`     applied record:   "objects are complete up to entry 120"
//! ```
//!
//! A crash in between leaves a mix of old and new objects. The next start repairs that by replaying
//! the log up to entry 120. This replay cannot tell which transactions were refused, because their
//! preconditions cannot be evaluated against such a mix. So the redo record lists the changes that
//! had no effect (`skipped`).

use std::collections::{BTreeMap, btree_map};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::Key;
use tokio::time::Instant;

use super::Writer;
use crate::disk::backend::ObjectWrite;
use crate::disk::disk_space::DiskSpace;
use crate::disk::record::{self, Applied, Redo, names};
use crate::objects::entry::Entry;
use crate::objects::state::redo::Skipped;
use crate::raft::LogId;
use crate::store::config::WriteBehind;
use backlog::{Backlog, Checkpoint, cost};

mod backlog;

/// A step writes at least this fraction (1/64) of the *backlog*, the bytes of all unwritten
/// checkpoints, so that the backlog cannot grow without bound.
const BACKLOG_STEPS: usize = 64;
/// This many steps take a few seconds at the default pace.
const MAX_STEPS_PER_CHECKPOINT: usize = 512;
/// A checkpoint that would take at most this many steps is written in one atomic step instead.
const ATOMIC_STEPS: usize = 4;
/// The longest redo record. The database, sled, would put a longer value in a separate blob file,
/// which the store's fdatasync does not cover.
const MAX_REDO_RECORD: usize = 64 << 10;
/// How long a new commit index may stay unwritten. Until a restarted server finds a leader, it can
/// apply its log only up to the commit index on disk. It may need recent objects to find that
/// leader, so the index on disk must not lag far behind.
pub(crate) const COMMIT_INDEX_DELAY: Duration = Duration::from_millis(100);

/// The state of write-behind: the pending checkpoints, and the one that is being written.
#[derive(Default)]
pub(crate) struct Behind {
    limits: WriteBehind,
    backlog: Backlog,
    /// The newest commit index, and the time since which the index on disk is behind.
    unwritten_commit_index: Option<(LogId, Instant)>,
    writing: Option<Writing>,
    /// The last log entry up to which the objects on disk are complete.
    complete_up_to: Option<LogId>,
    /// The log entries up to this one are purged (removed from the log) as soon as their changes
    /// are in the objects on disk.
    deferred_purge: Option<LogId>,
    /// Changes up to this entry are written at once, without waiting for their checkpoint to be due.
    urgent_until: Option<LogId>,
}

/// The checkpoint that is being written.
struct Writing {
    /// `None` is a deletion.
    unwritten_changes: btree_map::IntoIter<Key, Option<Arc<Entry>>>,
    /// The bytes of the whole checkpoint.
    bytes: usize,
    applied: Applied,
    /// A Raft commit's flush also waits for every step that was written since the last flush. A
    /// pause between steps keeps those few. After a flush there are none, so the pause ends early.
    next_step_at: Instant,
}

/// The changes that recovery replayed from the log, which are not in the objects on disk yet.
#[derive(Default)]
pub(crate) struct Redone {
    pub changed: BTreeMap<Key, Option<Arc<Entry>>>,
    pub skipped: Vec<Skipped>,
    pub applied: Option<Applied>,
}

impl Behind {
    pub fn new(limits: WriteBehind, complete_up_to: Option<LogId>, redone: Redone) -> Self {
        let mut behind = Behind {
            limits,
            complete_up_to,
            ..Behind::default()
        };
        if let Some(applied) = redone.applied {
            behind.add(redone.changed, redone.skipped, applied);
        }
        behind
    }

    pub fn note_commit_index(&mut self, id: LogId) {
        let since = self
            .unwritten_commit_index
            .map_or_else(Instant::now, |(_, since)| since);
        self.unwritten_commit_index = Some((id, since));
    }

    /// The time until the commit index must be written, if there is a new one.
    fn commit_index_due_in(&self) -> Option<Duration> {
        self.unwritten_commit_index
            .map(|(_, since)| COMMIT_INDEX_DELAY.saturating_sub(since.elapsed()))
    }

    pub fn add(
        &mut self,
        changed: impl IntoIterator<Item = (Key, Option<Arc<Entry>>)>,
        skipped: Vec<Skipped>,
        applied: Applied,
    ) {
        self.backlog.add(changed, skipped, applied, &self.limits);
    }

    /// Makes all pending checkpoints due at once.
    pub fn make_all_due(&mut self) {
        self.urgent_until = self.urgent_until.max(self.backlog.end());
    }

    /// Records a flush, after which the next step need not wait.
    pub fn flushed(&mut self) {
        if let Some(writing) = &mut self.writing {
            writing.next_step_at = Instant::now();
        }
    }

    /// The time until work is due, or `None` if nothing is pending.
    pub fn due_in(&self) -> Option<Duration> {
        self.objects_due_in()
            .into_iter()
            .chain(self.commit_index_due_in())
            .min()
    }

    /// The number of bytes that the next step should write.
    fn step_bytes(&self) -> usize {
        let checkpoint_bytes = self.writing.as_ref().map_or(0, |writing| writing.bytes);
        let min_bytes =
            (self.backlog.bytes / BACKLOG_STEPS).max(checkpoint_bytes / MAX_STEPS_PER_CHECKPOINT);
        self.limits.step.max(min_bytes)
    }

    /// Takes the next unwritten change of the checkpoint that is being written.
    fn take_change(&mut self) -> Option<(Key, Option<Arc<Entry>>)> {
        self.writing.as_mut()?.unwritten_changes.next()
    }

    /// The time until the next step of objects is due, if any are pending.
    fn objects_due_in(&self) -> Option<Duration> {
        // If the backlog is over its limit, steps run without pauses.
        if self.backlog.bytes > self.limits.bytes {
            return Some(Duration::ZERO);
        }
        match &self.writing {
            Some(writing) => Some(
                writing
                    .next_step_at
                    .saturating_duration_since(Instant::now()),
            ),
            None => {
                let due_in = self.backlog.due_in(&self.limits)?;
                // The checkpoint is written early if a purge or `make_all_due` waits for it.
                let is_urgent = self.deferred_purge > self.complete_up_to
                    || self.urgent_until > self.complete_up_to;
                Some(if is_urgent { Duration::ZERO } else { due_in })
            }
        }
    }
}

impl Writer {
    /// Writes the commit index and the next step of a checkpoint, each if it is due.
    pub(super) fn step_behind(&mut self) -> io::Result<()> {
        if self.behind.commit_index_due_in() == Some(Duration::ZERO) {
            self.write_commit_index()?;
        }
        if self.behind.objects_due_in() != Some(Duration::ZERO) {
            return Ok(());
        }
        self.begin_or_continue_checkpoint()
    }

    fn begin_or_continue_checkpoint(&mut self) -> io::Result<()> {
        match self.behind.writing {
            Some(_) => self.write_step(),
            None => self.begin_checkpoint(),
        }
    }

    /// Begins to write the oldest checkpoint.
    fn begin_checkpoint(&mut self) -> io::Result<()> {
        let Some(Checkpoint {
            changed,
            skipped,
            applied,
            bytes,
            ..
        }) = self.behind.backlog.take_oldest()
        else {
            return Ok(());
        };
        let limit = ATOMIC_STEPS * self.behind.limits.step;
        let erased = |key| self.backend.erased_bytes(self.generation, key);
        let is_small = bytes <= limit && changed.keys().map(erased).sum::<usize>() <= limit;
        // Write the commit index first, so that the objects on disk are never ahead of it.
        self.write_commit_index()?;
        let redo = Redo {
            generation: self.generation,
            until: applied,
            skipped,
        };
        let redo_record = record::redo(&redo);
        // A small checkpoint is written in one atomic write, which needs no redo record. A large
        // one is written that way too if its redo record is too long to store.
        if is_small || redo_record.len() > MAX_REDO_RECORD {
            let ops = changed.into_iter();
            let ops = ops
                .map(|(key, entry)| self.to_object_write(key, entry))
                .collect();
            return self.end_checkpoint(ops, &redo.until);
        }
        self.put_meta(names::REDO, &redo_record)?;
        self.behind.writing = Some(Writing {
            unwritten_changes: changed.into_iter(),
            bytes,
            applied: redo.until,
            next_step_at: Instant::now(),
        });
        Ok(())
    }

    /// Writes one step of the current checkpoint, or the applied record if no change is left.
    fn write_step(&mut self) -> io::Result<()> {
        let ops = self.take_step();
        // The applied record gets a step of its own, after the last objects.
        if ops.is_empty() {
            return match self.behind.writing.take() {
                Some(writing) => self.end_checkpoint(Vec::new(), &writing.applied),
                None => Ok(()),
            };
        }
        if let Some(writing) = &mut self.behind.writing {
            writing.next_step_at = Instant::now() + self.behind.limits.pace;
        }
        self.backend.write_objects(self.generation, ops, None)
    }

    /// Takes one step's worth of changes from the current checkpoint.
    fn take_step(&mut self) -> Vec<ObjectWrite> {
        let step_bytes = self.behind.step_bytes();
        let mut bytes = 0;
        let mut ops = Vec::new();
        while bytes < step_bytes {
            let Some((key, entry)) = self.behind.take_change() else {
                break;
            };
            let written_bytes = key.len() + cost(&entry);
            // Erasing an object's large old version takes as long as writing that many bytes.
            let erased_bytes = self.backend.erased_bytes(self.generation, &key);
            bytes += written_bytes.max(erased_bytes);
            ops.push(self.to_object_write(key, entry));
        }
        ops
    }

    /// Writes `ops` and the applied record atomically. `ops` is empty if steps wrote the objects.
    fn end_checkpoint(&mut self, ops: Vec<ObjectWrite>, applied: &Applied) -> io::Result<()> {
        let encrypted = self
            .encryptor
            .encrypt("applied", b"", &record::applied(applied));
        self.backend
            .write_objects(self.generation, ops, Some(&encrypted))?;
        self.behind.complete_up_to = applied.log_id;
        self.run_deferred_purge()
    }

    /// Writes the checkpoints that are begun or due, if the disk has room. The others are left to
    /// the next start's replay.
    pub(super) fn finish_behind(&mut self) -> io::Result<()> {
        if self.backend.check_space() != DiskSpace::Enough {
            return Ok(());
        }
        while self.behind.writing.is_some() || self.behind.objects_due_in() == Some(Duration::ZERO)
        {
            self.begin_or_continue_checkpoint()?;
        }
        self.write_commit_index()
    }

    fn write_commit_index(&mut self) -> io::Result<()> {
        match self.behind.unwritten_commit_index.take() {
            Some((id, _)) => self.put_meta(names::COMMITTED, &record::log_id(&id)),
            None => Ok(()),
        }
    }

    /// Resets write-behind after the objects on disk were replaced with a state that is complete up
    /// to `applied`.
    pub(super) fn replace_behind(&mut self, applied: Option<LogId>) -> io::Result<()> {
        let deferred_purge = self.behind.deferred_purge;
        self.behind = Behind::new(self.behind.limits, applied, Redone::default());
        self.behind.deferred_purge = deferred_purge;
        self.run_deferred_purge()
    }

    /// Whether the entries up to `up_to` can be purged now. If not, the purge is deferred until
    /// their changes are in the objects on disk.
    pub(super) fn may_purge(&mut self, up_to: LogId) -> bool {
        let is_written = Some(up_to) <= self.behind.complete_up_to;
        if !is_written {
            self.behind.deferred_purge = self.behind.deferred_purge.max(Some(up_to));
        }
        is_written
    }

    /// Starts the deferred purge if the objects on disk have caught up with it.
    fn run_deferred_purge(&mut self) -> io::Result<()> {
        match self.behind.deferred_purge {
            Some(up_to) if Some(up_to) <= self.behind.complete_up_to => self.purge(up_to),
            Some(_) | None => Ok(()),
        }
    }

    /// Records the log's new start. Later steps remove the entries up to `up_to`.
    pub(super) fn purge(&mut self, up_to: LogId) -> io::Result<()> {
        // This purge covers the deferred one.
        if self.behind.deferred_purge <= Some(up_to) {
            self.behind.deferred_purge = None;
        }
        self.put_meta(names::PURGED, &record::log_id(&up_to))?;
        // The next flush must include the log's new start.
        self.purge_unflushed = true;
        // Later steps remove the entries from the disk, and then reset this to `None`.
        self.pending_removal_below = self.pending_removal_below.max(Some(up_to.index + 1));
        // The entries count as purged already, whether or not they are still on the disk.
        self.purged_below = self.purged_below.max(up_to.index + 1);
        // After a Raft snapshot, a purge can reach beyond the log's last entry.
        self.log_end = self.log_end.max(up_to.index + 1);
        Ok(())
    }

    fn to_object_write(&self, key: Key, entry: Option<Arc<Entry>>) -> ObjectWrite {
        let encrypted = entry.map(|entry| self.encrypt_object(&entry));
        (key, encrypted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::backend::Backend;
    use crate::disk::backend::sled::SledBackend;
    use crate::disk::encryption::{Encryptor, KeyRing};
    use crate::disk::io::Resume;

    #[test]
    fn each_step_removes_only_one_large_object() {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
        let keys = || (0..5).map(|number| Key::from(format!("/registry/core/secrets/a/{number}")));
        let objects = keys().map(|key| (key, Some(vec![7; 50_000])));
        backend.write_objects(0, objects.collect(), None).unwrap();
        let encryptor = Arc::new(Encryptor::new(KeyRing::fixed()));
        let mut writer = Writer::new(Box::new(backend), encryptor, None, Resume::default());
        let removals = keys().map(|key| (key, None));
        writer.behind.add(removals, Vec::new(), Applied::default());
        writer.begin_checkpoint().unwrap();
        // Erasing one object of 50 kB exceeds a step's bytes, so each step removes exactly one.
        for left in (0..=5).rev() {
            let found = writer.backend.objects_after(0, None, usize::MAX).unwrap();
            assert_eq!(found.len(), left);
            writer.write_step().unwrap();
        }
    }
}
