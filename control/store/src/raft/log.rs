//! openraft's log storage. The newest entries are in memory, and older ones are read through the
//! *disk thread*, which performs all of the store's disk I/O.
//!
//! An appended entry can be read at once, and the disk thread reports the entry as durable once it
//! is flushed. Only votes, truncations, purges and reads of old entries wait for the disk.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt as _, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Command, LogEntry, LogId, TypeConfig, Vote};
use crate::disk::io::{IoHandle, Job};
use crate::replication::level::Level;
use crate::replication::required_level;
use crate::sabotage::{self, Sabotage};

/// The most bytes of entries that one read for replication returns. It always returns at least one entry.
const READ_BYTES: usize = 1 << 20;
/// [`Tail::release`] keeps about this many bytes of entries in memory, however old they are.
const IDLE_TAIL: usize = 256 << 10;

/// The in-memory part of the log: its newest entries, and its metadata.
pub(crate) struct Tail {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    /// The last index that was sent to the disk since `vote` was saved. A disk whose flushes stay
    /// behind this index counts as stalled. `last` cannot be used for that, because openraft does
    /// not report the flushes of entries that were written under an earlier vote.
    pub appended: Option<u64>,
    /// The newest entries with their sizes, consecutive up to `last`.
    pub entries: BTreeMap<u64, (LogEntry, usize)>,
    /// The size of the entries in memory, which is the sum of the sizes in `entries`.
    pub bytes: usize,
    /// The sizes of all entries after `purged`, including those that are only on disk. They are
    /// used to limit the log's size in bytes.
    pub sizes: BTreeMap<u64, u32>,
    /// The size of the whole log, in memory or not, which is the sum of `sizes`.
    pub total: u64,
    /// The most bytes that `entries` may have.
    pub limit: usize,
}

impl Tail {
    /// Appends an entry, and drops the oldest ones from memory while they exceed `limit`.
    pub fn push(&mut self, entry: LogEntry) {
        let size = estimated_size(&entry);
        let index = entry.log_id.index;
        self.last = Some(entry.log_id);
        self.bytes += size;
        self.total += size as u64;
        self.sizes
            .insert(index, u32::try_from(size).unwrap_or(u32::MAX));
        self.entries.insert(index, (entry, size));
        while self.bytes > self.limit && self.entries.len() > 1 {
            if let Some((_, (_, oldest_size))) = self.entries.pop_first() {
                self.bytes -= oldest_size;
            }
        }
    }

    /// Drops entries up to `index` from memory, oldest first, until only `IDLE_TAIL` bytes or one
    /// entry remain. A lagging follower can still get the dropped entries from the disk.
    pub fn release(&mut self, index: u64) {
        while self.bytes > IDLE_TAIL
            && self.entries.len() > 1
            && let Some(oldest) = self.entries.first_entry()
            && *oldest.key() <= index
        {
            let (_, size) = oldest.remove();
            self.bytes -= size;
        }
    }

    fn truncate(&mut self, from: u64) {
        for (_, size) in self.entries.split_off(&from).into_values() {
            self.bytes -= size;
        }
        for size in self.sizes.split_off(&from).into_values() {
            self.total -= u64::from(size);
        }
    }

    fn purge(&mut self, up_to: LogId) {
        let first_kept = up_to.index + 1;
        for (_, size) in remove_below(&mut self.entries, first_kept).into_values() {
            self.bytes -= size;
        }
        for size in remove_below(&mut self.sizes, first_kept).into_values() {
            self.total -= u64::from(size);
        }
        self.purged = self.purged.max(Some(up_to));
        self.last = self.last.max(Some(up_to));
    }

    /// Returns the lowest index such that the entries from there to the end of the log total at
    /// most `bytes`. If the entries 5, 6 and 7 have 100 bytes each, the result for 250 bytes is 6.
    pub fn start_within(&self, bytes: u64) -> u64 {
        // The bytes from the current entry to the end of the log.
        let mut remaining = self.total;
        for (index, size) in &self.sizes {
            if remaining <= bytes {
                return *index;
            }
            remaining -= u64::from(*size);
        }
        self.last.next_index()
    }

    /// Returns the end of the longest range from `start` that has at most `READ_BYTES` and does not
    /// pass `end`. The first entry is included whatever its size.
    fn end_of_one_read(&self, start: u64, end: u64) -> u64 {
        let mut bytes = 0;
        let mut limited_end = start;
        for (index, size) in self.sizes.range(start..end) {
            bytes += *size as usize;
            if bytes > READ_BYTES && limited_end > start {
                break;
            }
            limited_end = index + 1;
        }
        limited_end
    }
}

/// Removes and returns the items whose keys are below `index`.
fn remove_below<T>(map: &mut BTreeMap<u64, T>, index: u64) -> BTreeMap<u64, T> {
    let kept = map.split_off(&index);
    std::mem::replace(map, kept)
}

/// Estimates an entry's size in bytes.
fn estimated_size(entry: &LogEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(Command::Batch(batch)) => {
            128 + batch
                .0
                .iter()
                .map(|proposal| proposal.txn.log_bytes() + 64)
                .sum::<usize>()
        }
        EntryPayload::Blank
        | EntryPayload::Normal(Command::Raise(_))
        | EntryPayload::Membership(_) => 128,
    }
}

/// Whether the entries' indexes are `first`, `first + 1` and so on, without a gap.
pub(crate) fn is_consecutive(entries: &[LogEntry], first: u64) -> bool {
    let mut indexes = entries.iter().zip(first..=u64::MAX);
    indexes.all(|(entry, index)| entry.log_id.index == index)
}

/// openraft's log storage and its readers.
#[derive(Clone)]
pub(crate) struct LogStore {
    pub tail: Arc<Mutex<Tail>>,
    io: IoHandle,
    /// The highest feature level (version of the entry formats) that this release supports. An
    /// entry that needs a higher level is never appended.
    supports: Level,
}

impl LogStore {
    pub fn new(tail: Tail, io: IoHandle, supports: Level) -> Self {
        LogStore {
            tail: Arc::new(Mutex::new(tail)),
            io,
            supports,
        }
    }

    /// Reads the entries `from..to`, the older ones from disk and the newer ones from memory.
    async fn read(&self, from: u64, to: u64) -> io::Result<Vec<LogEntry>> {
        let (on_disk, in_memory) = {
            let tail = self.tail.lock();
            // Limit the range to the entries that the log has.
            let oldest = tail.sizes.first_key_value();
            let from = from.max(oldest.map_or(u64::MAX, |(index, _)| *index));
            let to = to.min(tail.last.map_or(0, |last| last.index + 1));
            if from >= to {
                return Ok(Vec::new());
            }
            let first_in_memory = tail
                .entries
                .first_key_value()
                .map_or(to, |(index, _)| *index);
            let in_memory: Vec<_> = tail
                .entries
                .range(from..to)
                .map(|(_, (entry, _))| entry.clone())
                .collect();
            (from..to.min(first_in_memory), in_memory)
        };
        if on_disk.start >= on_disk.end {
            return Ok(in_memory);
        }
        let wanted = (on_disk.end - on_disk.start) as usize;
        let mut entries = self
            .io
            .send_and_wait(|reply| Job::ReadLog {
                range: on_disk,
                reply,
            })
            .await?;
        // Missing entries are an error, unless they were purged during the read.
        let was_purged = || {
            let purged = self.tail.lock().purged;
            purged.is_some_and(|purged| purged.index >= from)
        };
        if entries.len() != wanted && !was_purged() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "the log has a gap: {} of {wanted} entries from {from}",
                    entries.len()
                ),
            ));
        }
        entries.extend(in_memory);
        Ok(entries)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, to).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.tail.lock().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, io::Error> {
        let end = self.tail.lock().end_of_one_read(start, end);
        // openraft assumes that the result begins at `start`. If that entry was purged, nothing is
        // returned.
        let entries = self.read(start, end).await?;
        Ok(match is_consecutive(&entries, start) {
            true => entries,
            false => Vec::new(),
        })
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let tail = self.tail.lock();
        Ok(LogState {
            last_purged_log_id: tail.purged,
            last_log_id: tail.last,
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        self.tail.lock().appended = None;
        // Test builds can enable a deliberate bug, which acknowledges the vote before it is on
        // disk.
        if sabotage::on(Sabotage::EarlyVote) {
            self.tail.lock().vote = Some(vote);
            let (unread_reply, _receiver) = oneshot::channel();
            return self.io.send(Job::Vote(vote, unread_reply));
        }
        self.io
            .send_and_wait(|reply| Job::Vote(vote, reply))
            .await?;
        self.tail.lock().vote = Some(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let Some(committed) = committed else {
            return Ok(());
        };
        self.tail.lock().committed = Some(committed);
        self.io.send(Job::Committed(committed))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let tail = self.tail.lock();
        // Never report an entry as committed that is beyond the end of this log.
        Ok(tail.committed.min(tail.last))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        for entry in &entries {
            required_level::check_readable(entry, self.supports)?;
        }
        {
            let mut tail = self.tail.lock();
            for entry in &entries {
                tail.push(entry.clone());
                tail.appended = Some(entry.log_id.index);
            }
        }
        self.io.send(Job::Append(entries, callback))
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        {
            let mut tail = self.tail.lock();
            tail.truncate(from);
            tail.last = tail.last.min(last_log_id);
        }
        self.io
            .send_and_wait(|reply| Job::Truncate { from, reply })
            .await
    }

    async fn purge(&mut self, up_to: LogId) -> Result<(), io::Error> {
        self.tail.lock().purge(up_to);
        self.io
            .send_and_wait(|reply| Job::Purge { up_to, reply })
            .await
    }
}
