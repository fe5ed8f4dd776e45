//! The Raft log on disk: two alternating journals, and the key-value database sled for the entries
//! that are still needed when their journal is overwritten.
//!
//! A *journal* is a plain file to which log records are appended. A commit waits for one write to
//! the *active* journal. When the active journal is full, the two swap roles, and the *other*
//! journal is overwritten from its start. Most entries are purged before then and never reach sled.
//! The rest are copied to sled in small steps, once the active journal is half full. For example:
//!
//! ```text
//! sled      other journal    active journal    memory
//! 40..50    50..80           80..95            95..97 (not written yet)
//!           ^ must be purged or copied to sled before the active journal is full
//! ```
//!
//! The caller makes records durable with [`Log::append`] and [`Log::try_write`]. If `try_write`
//! returns false, the caller copies the other journal's records to sled, syncs sled, calls
//! [`Log::note_sled_synced`], and tries again. Records that do not fit even then bypass the
//! journals: the caller passes them to sled with [`Log::copy_all_to_sled`], and syncs again.
//!
//! sled stores a long record as several rows, its *pieces*. The argument `disk` counts the bytes
//! that are written to sled, and syncs sled whenever enough have added up.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::Path;

use super::disk::Disk;
use super::journal::{Extent, JOURNALS, Journal};
use super::pieces::{Joiner, damaged, first_with_header, pieces};
use super::tree::Tree;
use super::{remove_some, to_io_error};

mod shrink;

/// A log entry's index and its bytes.
type Record = (u64, Vec<u8>);

/// The bytes copied to sled for each byte written to the second half of the active journal. Up to a
/// whole journal must be copied while half a journal is written, so the ratio must be at least 2.
/// Otherwise the commit that fills the active journal would have to wait for the rest of the copy.
const COPY_RATIO: usize = 3;

/// A record that is only in a journal.
struct JournalRecord {
    index: u64,
    journal: usize,
    extent: Extent,
}

pub struct Log {
    pub tree: Tree,
    journals: [Journal; 2],
    /// The index of the journal that is being written.
    active: usize,
    /// Appended records that are not on the disk yet.
    unwritten: Vec<Record>,
    /// The records that are only in a journal, in order. Their indexes are higher than those of the
    /// records in sled.
    journal_only: VecDeque<JournalRecord>,
    /// Set by a truncation, and by records that bypass the journals. Without a sync, a crash could
    /// lose that change in sled, but keep the newer records in a journal.
    sync_sled_before_write: bool,
    /// Writes add to this according to `COPY_RATIO`, and `take_bytes_due_for_copy` subtracts.
    bytes_due_for_copy: usize,
    /// Set by a copy to sled, and by a purge. A crash before the sync undoes either, and the
    /// records are then needed from their journal again. So a swap must not overwrite them yet.
    sync_sled_before_swap: bool,
    /// The bytes written to the journals since the last call of `take_written`.
    recently_written_bytes: usize,
}

impl Log {
    /// Opens the log, with journals of at most `size` bytes each.
    pub fn open(mut tree: Tree, dir: &Path, size: usize) -> io::Result<Self> {
        remove_torn(&mut tree)?;
        let sled_end = match tree.last_key()? {
            Some(key) => index_of(&key)? + 1,
            None => 0,
        };
        let (journal_0, records_0) = Journal::open(&dir.join(JOURNALS[0]), size)?;
        let (journal_1, records_1) = Journal::open(&dir.join(JOURNALS[1]), size)?;
        let mut journal_only = Vec::new();
        for (journal, records) in [(0, records_0), (1, records_1)] {
            for (index, extent) in records {
                // The records below `sled_end` were already copied to sled completely.
                if index >= sled_end {
                    journal_only.push(JournalRecord {
                        index,
                        journal,
                        extent,
                    });
                }
            }
        }
        journal_only.sort_by_key(|record| record.index);
        Ok(Log {
            tree,
            journals: [journal_0, journal_1],
            active: journal_only.last().map_or(0, |record| record.journal),
            unwritten: Vec::new(),
            journal_only: journal_only.into(),
            sync_sled_before_write: false,
            bytes_due_for_copy: 0,
            sync_sled_before_swap: false,
            recently_written_bytes: 0,
        })
    }

    pub fn append(&mut self, records: Vec<Record>) {
        self.unwritten.extend(records);
    }

    /// Appends the unwritten records to the active journal and syncs it. Returns false, without
    /// writing, if sled must first be synced, or if no journal has room for the records.
    pub fn try_write(&mut self) -> io::Result<bool> {
        if self.sync_sled_before_write || !self.make_room() {
            return Ok(false);
        }
        if self.unwritten.is_empty() {
            return Ok(true);
        }
        let extents = self.journals[self.active].write(&self.unwritten)?;
        let journal = self.active;
        let bytes: usize = extents.iter().map(Extent::length).sum();
        self.recently_written_bytes += bytes;
        if self.is_copy_due() {
            self.bytes_due_for_copy += COPY_RATIO * bytes;
        }
        for ((index, _), extent) in self.unwritten.drain(..).zip(extents) {
            self.journal_only.push_back(JournalRecord {
                index,
                journal,
                extent,
            });
        }
        Ok(true)
    }

    /// Swaps the journals if the active one is full and the other is no longer needed. Returns
    /// whether the unwritten records then fit.
    fn make_room(&mut self) -> bool {
        if self.journals[self.active].fits(&self.unwritten) {
            return true;
        }
        if self.sync_sled_before_swap || self.other_journal_is_needed() {
            return false;
        }
        self.swap_journals();
        self.journals[self.active].fits(&self.unwritten)
    }

    /// Makes the other journal the active one. The next write overwrites it from its start.
    fn swap_journals(&mut self) {
        self.active = 1 - self.active;
        self.journals[self.active].start_new_round();
    }

    /// Whether the other journal still has records that sled lacks.
    pub fn other_journal_is_needed(&self) -> bool {
        let front = self.journal_only.front();
        front.is_some_and(|record| record.journal != self.active)
    }

    /// Whether it is time to copy the other journal's records to sled.
    pub fn is_copy_due(&self) -> bool {
        self.other_journal_is_needed() && self.journals[self.active].is_half_full()
    }

    /// Returns how many bytes to copy to sled now. The limit `most` keeps each copy short, because
    /// the next commit waits for it.
    pub fn take_bytes_due_for_copy(&mut self, most: usize) -> usize {
        let taken = self.bytes_due_for_copy.min(most);
        self.bytes_due_for_copy -= taken;
        taken
    }

    /// Copies about `limit` bytes of the oldest journal-only records to sled, and returns how many.
    pub fn copy_to_sled(&mut self, limit: usize, disk: &mut Disk) -> io::Result<usize> {
        let mut copied = 0;
        while copied < limit
            && let Some(oldest) = self.journal_only.pop_front()
        {
            let record = self.journals[oldest.journal].read(&oldest.extent)?;
            self.sync_sled_before_swap = true;
            insert(&mut self.tree, oldest.index, &record, disk)?;
            copied += record.len();
        }
        Ok(copied)
    }

    /// Copies every record to sled, including those that no journal has yet.
    pub fn copy_all_to_sled(&mut self, disk: &mut Disk) -> io::Result<()> {
        self.copy_to_sled(usize::MAX, disk)?;
        for (index, record) in self.unwritten.drain(..) {
            self.sync_sled_before_write = true;
            insert(&mut self.tree, index, &record, disk)?;
        }
        Ok(())
    }

    pub fn note_sled_synced(&mut self) {
        self.sync_sled_before_write = false;
        self.sync_sled_before_swap = false;
    }

    /// Removes every record from `from` on: from memory, then from the journals, then from sled.
    /// The newest records go first, so that an interruption leaves no gap. The caller has synced
    /// sled.
    pub fn truncate(&mut self, from: u64) -> io::Result<()> {
        self.unwritten.retain(|(index, _)| *index < from);
        let kept = self
            .journal_only
            .partition_point(|record| record.index < from);
        if kept == 0 {
            // No journal-only record stays. Clear both journals completely, because they also hold
            // records that were copied to sled, and a restart would restore those.
            for journal in [self.active, 1 - self.active] {
                self.journals[journal].clear()?;
            }
        } else if let Some(first_removed) = self.journal_only.get(kept) {
            // If the removal begins in the other journal, all records of the active one are
            // removed, and the other journal becomes the active one again.
            if first_removed.journal != self.active {
                self.journals[self.active].clear()?;
                self.active = first_removed.journal;
            }
            self.journals[first_removed.journal].discard_from(&first_removed.extent)?;
        }
        self.journal_only.truncate(kept);
        self.truncate_sled(from)
    }

    fn truncate_sled(&mut self, from: u64) -> io::Result<()> {
        // Remove the records from the newest down, each starting with its first piece. If this is
        // interrupted, the record's remaining pieces are ignored.
        while let Some(key) = self.tree.last_key()? {
            let index = index_of(&key)?;
            if index < from {
                break;
            }
            let first_key = index.to_be_bytes();
            self.tree.remove(first_key)?;
            for key in self.tree.range(first_key..).keys() {
                self.tree.remove(key.map_err(to_io_error)?)?;
            }
        }
        self.sync_sled_before_write = true;
        Ok(())
    }

    /// Removes the records whose index is less than `below`. At most `limit` rows are removed from
    /// sled. Returns the number of rows removed.
    pub fn purge(&mut self, below: u64, limit: usize) -> io::Result<usize> {
        let gone = self
            .journal_only
            .partition_point(|record| record.index < below);
        self.journal_only.drain(..gone);
        self.sync_sled_before_swap = true;
        let rows = self.tree.range(..below.to_be_bytes());
        remove_some(rows, &mut self.tree, limit)
    }

    /// Calls `visit` with every record in `from..to`, in order.
    pub fn each(
        &self,
        from: u64,
        to: Option<u64>,
        visit: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let to = to.unwrap_or(u64::MAX);
        self.each_in_sled(from, to, visit)?;
        let start = self
            .journal_only
            .partition_point(|record| record.index < from);
        for record in self.journal_only.range(start..) {
            if record.index >= to {
                return Ok(());
            }
            visit(
                record.index,
                self.journals[record.journal].read(&record.extent)?,
            )?;
        }
        for (index, record) in &self.unwritten {
            if (from..to).contains(index) {
                visit(*index, record.clone())?;
            }
        }
        Ok(())
    }

    fn each_in_sled(
        &self,
        from: u64,
        to: u64,
        visit: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut joiner = Joiner::new();
        for row in self.tree.scan(from.to_be_bytes()..to.to_be_bytes()) {
            let (key, value) = row.map_err(to_io_error)?;
            let index = index_of(&key)?;
            let is_first_piece = key.len() == size_of::<u64>();
            let complete = if is_first_piece {
                // The joiner collects pieces, and returns the record once it has all of them.
                joiner.first(index, &value)?
            } else if joiner.is_open() {
                joiner.further(&value)?
            } else {
                // A piece of a half-purged record. If a needed record is missing, the caller
                // detects the gap in the indexes.
                None
            };
            if let Some((index, record)) = complete {
                visit(index, record)?;
            }
        }
        joiner.ensure_complete()
    }

    /// The journal files that will need more disk space, now or soon.
    pub fn growing_files(&self) -> impl Iterator<Item = &File> {
        let active = &self.journals[self.active];
        let other = &self.journals[1 - self.active];
        let needed_soon = active.is_half_full().then_some(other);
        let journals = std::iter::once(active).chain(needed_soon);
        journals.filter_map(Journal::growing)
    }
}

/// Writes a record to sled. The key of the first piece is the record's index (8 bytes), and the
/// other keys add the piece's number.
///
/// The first piece is written last, so a partly written (*torn*) record has no first piece. Pieces
/// are inserted one by one, because sled preserves the order of inserts across a power failure, and
/// a sled batch would cost two more writes.
fn insert(tree: &mut Tree, index: u64, record: &[u8], disk: &mut Disk) -> io::Result<()> {
    let pieces = pieces(record);
    let count = pieces.len() as u32;
    for (number, piece) in pieces.enumerate().skip(1) {
        tree.insert(piece_key(index, number as u32), piece)?;
        disk.count_write(piece.len())?;
    }
    let first_piece = first_with_header(count, record);
    let length = first_piece.len();
    tree.insert(index.to_be_bytes(), first_piece)?;
    disk.count_write(length)
}

/// Removes the pieces of a record whose first piece was never written.
fn remove_torn(tree: &mut Tree) -> io::Result<()> {
    while let Some(key) = tree.last_key()? {
        let first_key = index_of(&key)?.to_be_bytes();
        if tree.get(first_key)?.is_some() {
            break;
        }
        tree.remove(key)?;
    }
    Ok(())
}

fn index_of(key: &[u8]) -> io::Result<u64> {
    key.first_chunk::<8>()
        .map(|index| u64::from_be_bytes(*index))
        .ok_or_else(|| damaged("a log key is too short".into()))
}

fn piece_key(index: u64, number: u32) -> Vec<u8> {
    [&index.to_be_bytes()[..], &number.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::super::SledBackend;
    use super::super::pieces::PIECE_BYTES;
    use super::*;
    use crate::disk::backend::Backend;

    #[test]
    fn an_interrupted_truncation_of_both_journals_leaves_no_gap() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::Config::new().temporary(true).open().unwrap();
        let open = || Log::open(db.open_tree("log").unwrap().into(), dir.path(), 1 << 10).unwrap();
        let mut log = open();
        // Fill journal 0 with the records from 6 on, until one record has gone to journal 1.
        let mut last = 5;
        while log.active == 0 {
            last += 1;
            log.append(vec![(last, vec![7; 100])]);
            assert!(log.try_write().unwrap());
        }
        // Writes to the newer journal fail from now on.
        log.journals[1].fail(&dir.path().join(JOURNALS[1]));
        assert!(log.truncate(6).is_err());
        let mut found = Vec::new();
        let each = &mut |index, _| {
            found.push(index);
            Ok(())
        };
        open().each(0, None, each).unwrap();
        // If the older journal had been cleared first, only the last record would be left.
        assert_eq!(found, (6..=last).collect::<Vec<_>>());
    }

    #[test]
    fn a_half_purged_or_half_written_record_is_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
        let long = vec![7; 3 * PIECE_BYTES];
        backend
            .append(vec![(1, long.clone()), (2, long.clone())])
            .unwrap();
        backend.log.copy_all_to_sled(&mut backend.disk).unwrap();
        // Purge only one row of record 1. Then write record 3 without its first piece.
        assert!(!backend.purge(2, 1).unwrap());
        for at in [1, 2] {
            let piece = &long[..PIECE_BYTES];
            backend.log.tree.insert(piece_key(3, at), piece).unwrap();
        }
        backend.flush().unwrap();
        drop(backend);
        let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
        backend.append(vec![(3, vec![8; PIECE_BYTES + 1])]).unwrap();
        let mut found = Vec::new();
        backend
            .scan_log(&mut |index, record| {
                found.push((index, record.len()));
                Ok(())
            })
            .unwrap();
        // The rest of record 1 is skipped, and the old pieces of record 3 do not join the new one.
        assert_eq!(found, [(2, 3 * PIECE_BYTES), (3, PIECE_BYTES + 1)]);

        backend.truncate(1).unwrap();
        assert_eq!(backend.log.tree.iter().count(), 0);
    }
}
