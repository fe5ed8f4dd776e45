//! Shrinks the journal files of the Raft log when the store has few writes.
//!
//! The `Log` appends new records to a *journal* file, and later copies them to the sled database. A
//! record in a journal is *needed* while the log still has it and sled does not. `journal_only`
//! lists the needed records, oldest first. Two journals take turns: the *active* journal gets the
//! new records, and the *other* journal may still hold older ones.
//!
//! Shrinking proceeds in steps. After each step the files are in a state that ordinary writes could
//! also produce, except that they are shorter. A crash therefore needs no special recovery.

use std::fs::File;
use std::io;

use super::{Disk, Journal, Log};

/// The other journal is drained into sled if its file is at least this many times the size of the
/// records in it that are still needed.
const SPARSE_FACTOR: usize = 8;
/// A long journal is trimmed by this many bytes in each step, so that no commit waits long.
const TRIM_STEP_BYTES: usize = 32 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shrink {
    /// Cuts off a journal's unused end.
    Trim { journal: usize, length: usize },
    /// Moves the last records of the other journal to sled.
    Drain,
    /// Swaps the journals early, because the active journal begins with records that are no longer
    /// needed. A later step can then shrink that file.
    Swap,
}

impl Log {
    /// Returns the first of these steps that applies:
    ///
    /// 1. `Drain`, if the other journal has needed records, but they fill only a small part of it.
    /// 2. `Trim` of the other journal, if it has no needed records.
    /// 3. `Swap`, if the other journal has no needed records, and the active one has a long
    ///    unused start.
    /// 4. `Trim` of the active journal's unused end.
    ///
    /// Up to `slack` wasted bytes are tolerated. `Drain` and `Swap` use extra disk space until a
    /// later `Trim`, so they are chosen only if `may_grow` is true.
    pub fn next_shrink(&self, slack: usize, may_grow: bool) -> Option<Shrink> {
        let (active, other) = (self.active, 1 - self.active);
        let active_end = self.journals[active].end();
        // The offset of the oldest needed record, in whichever journal holds that record.
        let first_needed = self
            .journal_only
            .front()
            .map_or(active_end, |record| record.extent.start());
        if self.other_journal_is_needed() {
            let journal = &self.journals[other];
            let needed_bytes = journal.end() - first_needed;
            let is_sparse = needed_bytes * SPARSE_FACTOR <= journal.length();
            if may_grow && is_sparse && journal.length() > slack {
                return Some(Shrink::Drain);
            }
        } else {
            // No byte of the other journal has to stay.
            let used = 0;
            if let Some(trim) = self.next_trim(other, used, slack) {
                return Some(trim);
            }
            let has_unused_start = first_needed > slack;
            if may_grow && has_unused_start {
                return Some(Shrink::Swap);
            }
        }
        self.next_trim(active, active_end, slack)
    }

    /// Returns the step that shortens a journal, if it has more than `slack` unused bytes. `used`
    /// is the number of bytes at the start of the file that must stay.
    fn next_trim(&self, journal: usize, used: usize, slack: usize) -> Option<Shrink> {
        let old_length = self.journals[journal].length();
        let unused = old_length - used;
        // Cut off one step of a long unused end, or all of it if less than two steps remain.
        let length = if unused >= 2 * TRIM_STEP_BYTES {
            old_length - TRIM_STEP_BYTES
        } else {
            used
        };
        (unused > slack).then_some(Shrink::Trim { journal, length })
    }

    /// Performs one step, which copies at most about `limit` bytes to sled. The caller has synced
    /// sled.
    pub fn shrink(&mut self, shrink: Shrink, limit: usize, disk: &mut Disk) -> io::Result<()> {
        match shrink {
            Shrink::Trim { journal, length } => {
                if journal != self.active {
                    self.journals[journal].clear()?;
                }
                self.journals[journal].trim(length)
            }
            Shrink::Drain => self.copy_to_sled(limit, disk).map(drop),
            Shrink::Swap => {
                self.swap_journals();
                self.journals[self.active].clear()
            }
        }
    }

    /// Bytes written to the journals since the last call.
    pub fn take_written(&mut self) -> usize {
        std::mem::take(&mut self.recently_written_bytes)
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
