//! The guard file: an independent record of what the database must contain.
//!
//! sled's recovery stops silently at the first bad record, so a torn or corrupt log looks like a
//! shorter one. The guard file holds the replica's identity, its Raft vote and the last flushed log
//! index. The store refuses to open a database that contains less than the guard records.
//!
//! The file has two checksummed slots, and all writes between two syncs go to the same slot. A
//! power failure may tear that slot, but leaves the other intact.
//!
//! The guard must never claim more than the database has flushed, or an intact database would be
//! refused. So it is raised after a flush, and lowered before a truncation. It may claim less: a
//! power failure can undo its last [`SYNC_EVERY`] of log indexes, whose loss then goes unnoticed.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::disk::record::{self, Identity};
use crate::raft::Vote;

const MAGIC: &[u8; 8] = b"CRVGUARD";
/// The bytes of each of the two slots.
const SLOT_BYTES: usize = 4096;
/// The longest time that a written log index stays unsynced.
const SYNC_EVERY: Duration = Duration::from_millis(50);

/// The contents of the guard file.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GuardRecord {
    pub identity: Identity,
    pub vote: Option<Vote>,
    /// The last log index that was flushed, plus one; 0 for an empty log.
    pub flushed: u64,
}

pub(crate) struct Guard {
    file: File,
    /// The number of the last write. Of two intact slots, the one with the higher number is newer.
    sequence: u64,
    /// The slot for the next write. The other slot has already been synced.
    slot: u64,
    current: GuardRecord,
    dirty: bool,
    last_sync: Instant,
}

impl Guard {
    /// Creates the guard file of a new data directory. The file gets its name only once it is
    /// complete; the caller syncs the directory.
    pub fn create(path: &Path, identity: Identity) -> io::Result<Self> {
        let new = caravel_host::files::Replacement::new(path, 0o600)?;
        let file = new.file().try_clone()?;
        let current = GuardRecord {
            identity,
            vote: None,
            flushed: 0,
        };
        let mut guard = Guard {
            file,
            sequence: 0,
            slot: 0,
            current,
            dirty: false,
            last_sync: Instant::now(),
        };
        for slot in [0, 1] {
            guard.slot = slot;
            guard.write()?;
            guard.file.sync_all()?;
        }
        new.commit_unflushed()?;
        guard.slot = 0;
        guard.dirty = false;
        Ok(guard)
    }

    /// Opens an existing guard file, and reads the newest intact slot.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let intact_slots = (0..2).filter_map(|slot| {
            let (sequence, contents) = read(&file, slot)?;
            Some((sequence, slot, contents))
        });
        let newest = intact_slots.max_by_key(|(sequence, ..)| *sequence);
        let (sequence, slot, current) = newest.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "neither of its two records is intact",
            )
        })?;
        // A killed process may have left the newest slot unsynced. Sync it now, because the next
        // write overwrites the other slot.
        file.sync_data()?;
        Ok(Guard {
            file,
            sequence,
            slot: 1 - slot,
            current,
            dirty: false,
            last_sync: Instant::now(),
        })
    }

    pub fn contents(&self) -> &GuardRecord {
        &self.current
    }

    /// Records that the log entries below `flushed`, and `vote`, are durable. Call it after a
    /// flush. A new vote is synced at once. A new index is written at once, so that it survives a
    /// killed process, but its sync may wait.
    pub fn advance(&mut self, flushed: u64, vote: Option<Vote>) -> io::Result<()> {
        let new_vote = vote != self.current.vote;
        if !new_vote && flushed == self.current.flushed {
            return Ok(());
        }
        self.current.flushed = flushed;
        self.current.vote = vote;
        self.write()?;
        if new_vote || self.last_sync.elapsed() >= SYNC_EVERY {
            self.sync()
        } else {
            Ok(())
        }
    }

    /// Durably lowers the recorded end of the log to `flushed`. Call it before a truncation.
    pub fn lower(&mut self, flushed: u64) -> io::Result<()> {
        if flushed >= self.current.flushed {
            return Ok(());
        }
        self.current.flushed = flushed;
        self.write()?;
        self.sync()
    }

    /// The time until the next sync is due, or `None` if everything is synced.
    pub fn due_in(&self) -> Option<Duration> {
        self.dirty
            .then(|| SYNC_EVERY.saturating_sub(self.last_sync.elapsed()))
    }

    pub fn is_due(&self) -> bool {
        self.due_in() == Some(Duration::ZERO)
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        if self.dirty {
            self.slot = 1 - self.slot;
        }
        self.dirty = false;
        self.last_sync = Instant::now();
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        self.sequence += 1;
        self.dirty = true;
        let bytes = encode(self.sequence, &self.current);
        self.file
            .write_all_at(&bytes, self.slot * SLOT_BYTES as u64)
    }
}

fn encode(sequence: u64, contents: &GuardRecord) -> Vec<u8> {
    let identity = record::identity(&contents.identity);
    let vote = contents.vote.as_ref().map(record::vote).unwrap_or_default();
    let mut bytes = Vec::with_capacity(SLOT_BYTES);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&sequence.to_be_bytes());
    bytes.extend_from_slice(&contents.flushed.to_be_bytes());
    bytes.push(identity.len() as u8);
    bytes.extend_from_slice(&identity);
    bytes.push(vote.len() as u8);
    bytes.extend_from_slice(&vote);
    bytes.resize(SLOT_BYTES - 4, 0);
    let sum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&sum.to_be_bytes());
    bytes
}

/// Returns the sequence number and the contents of a slot, unless the slot is damaged.
fn read(file: &File, slot: u64) -> Option<(u64, GuardRecord)> {
    let mut bytes = [0; SLOT_BYTES];
    file.read_exact_at(&mut bytes, slot * SLOT_BYTES as u64)
        .ok()?;
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    if crc32fast::hash(body) != u32::from_be_bytes(*sum) {
        return None;
    }
    let rest = body.strip_prefix(MAGIC)?;
    let (sequence, rest) = rest.split_first_chunk::<8>()?;
    let (flushed, rest) = rest.split_first_chunk::<8>()?;
    let (length, rest) = rest.split_first()?;
    let (identity, rest) = rest.split_at_checked(*length as usize)?;
    let (length, rest) = rest.split_first()?;
    let (vote, _) = rest.split_at_checked(*length as usize)?;
    let vote = if vote.is_empty() {
        None
    } else {
        Some(record::read_vote(vote).ok()?)
    };
    Some((
        u64::from_be_bytes(*sequence),
        GuardRecord {
            identity: record::read_identity(identity).ok()?,
            vote,
            flushed: u64::from_be_bytes(*flushed),
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const IDENTITY: Identity = Identity {
        cluster: 1,
        node: 2,
        incarnation: 3,
    };

    #[test]
    fn the_newer_intact_slot_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guard");
        let vote = Some(Vote::new(5, 2));
        let mut guard = Guard::create(&path, IDENTITY).unwrap();
        guard.advance(10, vote).unwrap();
        guard.advance(11, vote).unwrap();
        drop(guard);
        let intact = fs::read(&path).unwrap();
        assert_eq!(
            Guard::open(&path).unwrap().contents(),
            &GuardRecord {
                identity: IDENTITY,
                vote,
                flushed: 11
            }
        );

        // The new vote forced a sync, so the indexes 10 and 11 are in different slots. If either
        // slot is damaged, the other one is read.
        let mut seen = Vec::new();
        for slot in [0, 1] {
            let mut torn = intact.clone();
            torn[slot * SLOT_BYTES + 20] ^= 0xff;
            fs::write(&path, torn).unwrap();
            seen.push(Guard::open(&path).unwrap().contents().flushed);
        }
        seen.sort_unstable();
        assert_eq!(seen, [10, 11]);
        fs::write(&path, vec![0; SLOT_BYTES * 2]).unwrap();
        assert!(Guard::open(&path).is_err());
    }

    #[test]
    fn one_slot_is_always_unchanged_since_the_last_sync() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guard");
        let mut guard = Guard::create(&path, IDENTITY).unwrap();
        let mut synced = fs::read(&path).unwrap();
        for index in 1..400 {
            match index % 50 {
                // Reopening imitates a killed process, whose last writes may be unsynced.
                7 => guard = Guard::open(&path).unwrap(),
                20 => guard.sync().unwrap(),
                30 => guard.lower(index - 5).unwrap(),
                _ => guard.advance(index, None).unwrap(),
            }
            let bytes_now = fs::read(&path).unwrap();
            let same = |slot: usize| {
                let bytes = slot * SLOT_BYTES..(slot + 1) * SLOT_BYTES;
                bytes_now[bytes.clone()] == synced[bytes]
            };
            assert!(same(0) || same(1), "both are written at {index}");
            assert!(read(&guard.file, 1 - guard.slot).is_some());
            if guard.due_in().is_none() {
                synced = bytes_now;
            }
        }
    }
}
