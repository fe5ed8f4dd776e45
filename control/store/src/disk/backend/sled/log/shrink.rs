//! Shrinks the journal files of the Raft log when the store has few writes.
//!
//! The `Log` appends new records to a *journal* file, and later copies those that are still needed
//! to the sled database. There are two journals, which take turns: the *active* journal gets the
//! new records, and the other may still hold older records. `journal_only` lists the records that
//! are not in sled yet.
//!
//! Shrinking proceeds in steps. After each step the files are in a state that ordinary writes could
//! also produce, except that they are shorter. A crash therefore needs no special recovery.

use std::fs::File;
use std::io;

use super::{Disk, Journal, Log};

/// The older journal is drained into sled if its file is at least this many times the size of the
/// records in it that are still needed.
const SPARSE_FACTOR: usize = 8;
/// A long journal is trimmed by this many bytes in each step, so that no commit waits long.
const TRIM_STEP_BYTES: usize = 32 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shrink {
    /// Cuts off a journal's unused end.
    Trim { journal: usize, length: usize },
    /// Moves the last records of the older journal to sled.
    Drain,
    /// Switches to the other journal early, because the active journal begins with records that are
    /// no longer needed. A later step can then shrink that file.
    Switch,
}

impl Log {
    /// Returns the next step that frees at least `slack` bytes, at once or through a later step.
    /// `may_grow` says whether the disk has space for sled or the other journal to grow before
    /// those bytes are freed.
    pub fn next_shrink(&self, slack: usize, may_grow: bool) -> Option<Shrink> {
        let (active, other) = (self.active, 1 - self.active);
        let trim = |journal: usize, used: usize| {
            let length = self.journals[journal].length();
            let unused = length - used;
            let length = if unused >= 2 * TRIM_STEP_BYTES {
                length - TRIM_STEP_BYTES
            } else {
                used
            };
            (unused > slack).then_some(Shrink::Trim { journal, length })
        };
        let end = self.journals[active].end();
        let first_needed = self
            .journal_only
            .front()
            .map_or(end, |record| record.extent.start());
        let next = if self.other_journal_is_needed() {
            let older = &self.journals[other];
            let is_sparse = (older.end() - first_needed) * SPARSE_FACTOR <= older.length();
            (may_grow && is_sparse && older.length() > slack).then_some(Shrink::Drain)
        } else {
            trim(other, 0).or((may_grow && first_needed > slack).then_some(Shrink::Switch))
        };
        next.or_else(|| trim(active, end))
    }

    /// Performs one step, which copies at most about `limit` bytes to sled. The caller has synced sled.
    pub fn shrink(&mut self, shrink: Shrink, limit: usize, disk: &mut Disk) -> io::Result<()> {
        match shrink {
            Shrink::Trim { journal, length } => {
                if journal != self.active {
                    self.journals[journal].clear()?;
                }
                self.journals[journal].trim(length)
            }
            Shrink::Drain => self.copy_to_sled(limit, disk).map(drop),
            Shrink::Switch => {
                self.switch();
                self.journals[self.active].clear()
            }
        }
    }

    /// Bytes written to the journals since the last call.
    pub fn take_written(&mut self) -> usize {
        std::mem::take(&mut self.written)
    }

    /// The bytes of the records that are in a journal and not in sled.
    pub fn only_in_journals(&self) -> u64 {
        let sizes = self
            .journal_only
            .iter()
            .map(|record| record.extent.length() as u64);
        sizes.sum()
    }

    pub fn files(&self) -> impl Iterator<Item = &File> {
        self.journals.iter().map(Journal::file)
    }
}
