//! Shrinks the journals of a store that has few writes.
//!
//! The *journals* are two files to which new log records are appended alternately: one is *active*,
//! and the other may still hold older records. After each step the files are in a state that
//! ordinary writes could also produce, only shorter, so a crash needs no special recovery.

use std::fs::File;
use std::io;

use super::{Disk, Journal, Log};

/// The older journal is drained if its file is this many times the size of the records that are
/// still needed in it.
const SPARSE: usize = 8;
/// The bytes that one step cuts off a long journal, so that no commit waits long.
const CUT: usize = 32 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shrink {
    /// Cuts off a journal's unused end.
    Trim { journal: usize, length: usize },
    /// Moves the last records of the older journal to sled.
    Drain,
    /// Switches to the other journal early, because the active one begins with purged records.
    Switch,
}

impl Log {
    /// Returns the next step that frees at least `slack` bytes, at once or through a later step. `may_grow` says
    /// whether the disk has space for other files to grow first.
    pub fn next_shrink(&self, slack: usize, may_grow: bool) -> Option<Shrink> {
        let (active, other) = (self.active, 1 - self.active);
        let trim = |journal: usize, used: usize| {
            let length = self.journals[journal].length();
            let unused = length - used;
            let length = if unused >= 2 * CUT {
                length - CUT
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
        let next = if self.has_older() {
            let older = &self.journals[other];
            let is_sparse = (older.end() - first_needed) * SPARSE <= older.length();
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
