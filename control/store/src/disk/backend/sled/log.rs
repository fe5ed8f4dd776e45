//! The Raft log on disk: two alternating journals, and sled for the entries that outlive them.
//!
//! A commit waits for one journal write. Most entries are purged before their journal is reused and
//! never reach sled. The others are copied to sled beforehand, in small steps.
//!
//! In sled a record is split into pieces, and the first piece is written last, so a torn record has
//! no first piece. Pieces are inserted one by one: sled preserves their order across a power
//! failure, and a batch costs two more writes.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::Path;

use super::disk::Disk;
use super::journal::{Extent, JOURNALS, Journal};
use super::pieces::{Joiner, damaged, first, pieces};
use super::tree::Tree;
use super::{failed, remove_some};

mod shrink;

type Record = (u64, Vec<u8>);

/// Bytes given to sled for each that is written to the second half of a journal: then the other one is free when this is full.
const PACE: usize = 3;

/// A record that is only in a journal.
struct Late {
    index: u64,
    journal: usize,
    place: Extent,
}

pub struct Log {
    pub tree: Tree,
    journals: [Journal; 2],
    /// Which of them is written.
    active: usize,
    /// Not on the disk yet.
    new: Vec<Record>,
    /// After all that sled has, in order.
    late: VecDeque<Late>,
    /// sled has changes that no journal has, and was not synced since: new records must not be durable before them.
    ahead: bool,
    /// Bytes that sled should have been given by now.
    owed: usize,
    /// sled has, or no longer needs, records of the other journal, and was not synced since.
    given: bool,
    /// Bytes, since they were last read.
    written: usize,
}

impl Log {
    /// With journals of at most `size` bytes.
    pub fn open(mut tree: Tree, dir: &Path, size: usize) -> io::Result<Self> {
        remove_torn(&mut tree)?;
        let last = tree.last_key()?;
        let end = last.map_or(Ok(0), |key| index_of(&key).map(|last| last + 1))?;
        let (first, of_first) = Journal::open(&dir.join(JOURNALS[0]), size)?;
        let (second, of_second) = Journal::open(&dir.join(JOURNALS[1]), size)?;
        let found = [of_first, of_second].into_iter().enumerate();
        let found = found.flat_map(|(journal, records)| {
            let late = move |(index, place)| Late {
                index,
                journal,
                place,
            };
            records.into_iter().map(late)
        });
        // What sled has was given to it, whole.
        let mut late: Vec<Late> = found.filter(|late| late.index >= end).collect();
        late.sort_by_key(|late| late.index);
        Ok(Log {
            tree,
            journals: [first, second],
            active: late.last().map_or(0, |late| late.journal),
            new: Vec::new(),
            late: late.into(),
            ahead: false,
            owed: 0,
            given: false,
            written: 0,
        })
    }

    pub fn append(&mut self, records: Vec<Record>) {
        self.new.extend(records);
    }

    /// Writes what is new to a journal, and it is durable. False: sled must be synced first, or given something.
    pub fn write(&mut self) -> io::Result<bool> {
        if self.ahead || !self.has_room() {
            return Ok(false);
        }
        if self.new.is_empty() {
            return Ok(true);
        }
        let places = self.journals[self.active].write(&self.new)?;
        let journal = self.active;
        let bytes: usize = places.iter().map(Extent::length).sum();
        self.written += bytes;
        if self.is_late() {
            self.owed += PACE * bytes;
        }
        let written = self.new.drain(..).zip(places);
        self.late.extend(written.map(|((index, _), place)| Late {
            index,
            journal,
            place,
        }));
        Ok(true)
    }

    /// Turns to the other journal if this one is full and that one is no longer needed.
    fn has_room(&mut self) -> bool {
        if self.journals[self.active].fits(&self.new) {
            return true;
        }
        if self.given || self.has_older() {
            return false;
        }
        self.switch();
        self.journals[self.active].fits(&self.new)
    }

    fn switch(&mut self) {
        self.active = 1 - self.active;
        self.journals[self.active].restart();
    }

    /// Is something only in the journal that is written next?
    pub fn has_older(&self) -> bool {
        let front = self.late.front();
        front.is_some_and(|late| late.journal != self.active)
    }

    /// Is it time to give sled what the other journal has?
    pub fn is_late(&self) -> bool {
        self.has_older() && self.journals[self.active].is_half()
    }

    /// How much to give sled, lest a commit waits for it later; no more than `most` at once, for the next one waits, too.
    pub fn owed(&mut self, most: usize) -> usize {
        let now = self.owed.min(most);
        self.owed -= now;
        now
    }

    /// Gives sled the oldest that it does not have, some `limit` bytes; returns how many.
    pub fn give(&mut self, limit: usize, disk: &mut Disk) -> io::Result<usize> {
        let mut given = 0;
        while given < limit
            && let Some(late) = self.late.pop_front()
        {
            let record = self.journals[late.journal].read(&late.place)?;
            self.given = true;
            insert(&mut self.tree, late.index, &record, disk)?;
            given += record.len();
        }
        Ok(given)
    }

    /// Gives sled everything.
    pub fn give_all(&mut self, disk: &mut Disk) -> io::Result<()> {
        self.give(usize::MAX, disk)?;
        for (index, record) in self.new.drain(..) {
            self.ahead = true;
            insert(&mut self.tree, index, &record, disk)?;
        }
        Ok(())
    }

    /// All that sled was told is durable there.
    pub fn synced(&mut self) {
        (self.ahead, self.given) = (false, false);
    }

    /// Removes every record from `from` on. sled was synced.
    pub fn truncate(&mut self, from: u64) -> io::Result<()> {
        self.new.retain(|(index, _)| *index < from);
        let kept = self.late.partition_point(|late| late.index < from);
        if kept == 0 {
            // What sled has is still in the journals, too, and would come again from there. The newer one first: an interruption
            // leaves no hole.
            for journal in [self.active, 1 - self.active] {
                self.journals[journal].clear()?;
            }
        } else if let Some(first) = self.late.get(kept) {
            if first.journal != self.active {
                self.journals[self.active].clear()?;
                self.active = first.journal;
            }
            self.journals[first.journal].cut(&first.place)?;
        }
        self.late.truncate(kept);
        // From the end backwards, so that an interruption leaves no hole; of each record the first piece first, because the
        // others are none without it.
        while let Some(key) = self.tree.last_key()? {
            let index = index_of(&key)?;
            if index < from {
                break;
            }
            let first = index.to_be_bytes();
            self.tree.remove(first)?;
            for key in self.tree.range(first..).keys() {
                self.tree.remove(key.map_err(failed)?)?;
            }
        }
        self.ahead = true;
        Ok(())
    }

    /// Removes records below `below`, at most `limit` rows of sled's; returns how many it had.
    pub fn purge(&mut self, below: u64, limit: usize) -> io::Result<usize> {
        let gone = self.late.partition_point(|late| late.index < below);
        self.late.drain(..gone);
        // Their journal is not written again before it is durable that they are not needed.
        self.given = true;
        let rows = self.tree.range(..below.to_be_bytes());
        remove_some(rows, &mut self.tree, limit)
    }

    /// Every record of `from..to`, in order.
    pub fn each(
        &self,
        from: u64,
        to: Option<u64>,
        each: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let to = to.unwrap_or(u64::MAX);
        self.each_of_sled(from, to, each)?;
        let start = self.late.partition_point(|late| late.index < from);
        for late in self.late.range(start..) {
            if late.index >= to {
                return Ok(());
            }
            each(late.index, self.journals[late.journal].read(&late.place)?)?;
        }
        let new = self.new.iter();
        new.filter(|(index, _)| (from..to).contains(index))
            .try_for_each(|(index, record)| each(*index, record.clone()))
    }

    fn each_of_sled(
        &self,
        from: u64,
        to: u64,
        each: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut joiner = Joiner::new();
        for row in self.tree.scan(from.to_be_bytes()..to.to_be_bytes()) {
            let (key, value) = row.map_err(failed)?;
            let index = index_of(&key)?;
            let whole = if key.len() == 8 {
                joiner.first(index, &value)?
            } else if joiner.is_open() {
                joiner.further(&value)?
            } else {
                // Of a record that is half purged. That none is missing is seen by its index.
                None
            };
            if let Some((index, record)) = whole {
                each(index, record)?;
            }
        }
        joiner.end()
    }

    /// The files that need room on the disk to grow, now or soon.
    pub fn growing(&self) -> impl Iterator<Item = &File> {
        let active = &self.journals[self.active];
        let next = active.is_half().then(|| &self.journals[1 - self.active]);
        let journals = [Some(active), next].into_iter().flatten();
        journals.filter_map(Journal::growing)
    }
}

/// A record may be longer than what is given between two syncs.
fn insert(tree: &mut Tree, index: u64, record: &[u8], disk: &mut Disk) -> io::Result<()> {
    let pieces = pieces(record);
    let count = pieces.len() as u32;
    for (at, piece) in (0..).zip(pieces).skip(1) {
        tree.insert(log_piece(index, at), piece)?;
        disk.gave(piece.len())?;
    }
    let first = first(count, record);
    let length = first.len();
    tree.insert(index.to_be_bytes(), first)?;
    disk.gave(length)
}

/// Removes what was written of a record whose first piece was not.
fn remove_torn(tree: &mut Tree) -> io::Result<()> {
    while let Some(key) = tree.last_key()? {
        let head = index_of(&key)?.to_be_bytes();
        if tree.get(head)?.is_some() {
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

fn log_piece(index: u64, at: u32) -> Vec<u8> {
    [&index.to_be_bytes()[..], &at.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::super::SledBackend;
    use super::super::pieces::PIECE;
    use super::*;
    use crate::disk::backend::Backend;

    #[test]
    fn entries_taken_back_from_both_journals_leave_no_hole_when_interrupted() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::Config::new().temporary(true).open().unwrap();
        let open = || Log::open(db.open_tree("log").unwrap().into(), dir.path(), 1 << 10).unwrap();
        let mut log = open();
        let mut last = 5;
        while log.active == 0 {
            last += 1;
            log.append(vec![(last, vec![7; 100])]);
            assert!(log.write().unwrap());
        }
        // The newer one cannot be written any more.
        log.journals[1].fail(&dir.path().join(JOURNALS[1]));
        assert!(log.truncate(6).is_err());
        let mut found = Vec::new();
        let each = &mut |index, _| {
            found.push(index);
            Ok(())
        };
        open().each(0, None, each).unwrap();
        assert_eq!(found, (6..=last).collect::<Vec<_>>());
    }

    #[test]
    fn a_record_that_is_half_purged_or_half_written_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
        let long = vec![7; 3 * PIECE];
        backend
            .append(vec![(1, long.clone()), (2, long.clone())])
            .unwrap();
        backend.log.give_all(&mut backend.disk).unwrap();
        assert!(!backend.purge(2, 1).unwrap());
        for at in [1, 2] {
            let piece = &long[..PIECE];
            backend.log.tree.insert(log_piece(3, at), piece).unwrap();
        }
        backend.flush().unwrap();
        drop(backend);
        let mut backend = SledBackend::open(dir.path(), 1 << 20).unwrap();
        backend.append(vec![(3, vec![8; PIECE + 1])]).unwrap();
        let mut found = Vec::new();
        backend
            .scan_log(&mut |index, record| {
                found.push((index, record.len()));
                Ok(())
            })
            .unwrap();
        assert_eq!(found, [(2, 3 * PIECE), (3, PIECE + 1)]);

        backend.truncate(1).unwrap();
        assert_eq!(backend.log.tree.iter().count(), 0);
    }
}
