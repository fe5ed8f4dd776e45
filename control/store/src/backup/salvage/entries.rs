//! Collects the readable log entries of a damaged replica, and puts them in order. The entries come
//! from the replica's database and from its *journals*, the two files to which new entries are
//! first written.
//!
//! A journal also holds stale entries, which a later leader has truncated. An entry of a later term
//! therefore replaces an entry with the same index. An entry is ignored if its term is lower than
//! that of the entry before it. With entries written as `index@term`:
//!
//! ```text
//! found:   9@1  10@1  11@1  10@2    the leader of term 2 has truncated 10@1 and 11@1
//! result:  9@1  10@2
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use openraft::EntryPayload;

use crate::disk::backend::Backend;
use crate::disk::backend::sled::scavenge;
use crate::disk::encryption::{Encryptor, key_of};
use crate::disk::io::decrypt_log_entry;
use crate::raft::{LogEntry, LogId};

pub(super) struct Entries {
    /// The last entry that was applied to the salvaged state.
    last: Option<LogId>,
    readable: BTreeMap<u64, LogEntry>,
    /// The errors of intact entries that need a missing key or a newer release. Such an entry fails
    /// the salvage, because treating it as damaged would discard recoverable data.
    refused: BTreeMap<u64, io::Error>,
}

impl Entries {
    /// Reads the entries after `applied`. `end` is a lower bound on the log's end (exclusive).
    pub fn read(
        backend: &mut dyn Backend,
        database: &Path,
        encryptor: &Encryptor,
        applied: Option<LogId>,
        end: u64,
    ) -> io::Result<Self> {
        let mut entries = Self {
            last: applied,
            readable: BTreeMap::new(),
            refused: BTreeMap::new(),
        };
        let scanned = backend.scan_log(&mut |index, record| {
            entries.add(encryptor, index, &record);
            Ok(())
        });
        if scanned.is_err() {
            // A scan stops at a damaged page, but intact pages may follow it, so read each index
            // separately.
            for index in entries.next_index()..end {
                for (index, record) in backend.read_log(index, index + 1).unwrap_or_default() {
                    entries.add(encryptor, index, &record);
                }
            }
        }
        // Add every intact record of the journals.
        scavenge(database, &mut |index, record| {
            entries.add(encryptor, index, record);
        })?;
        Ok(entries)
    }

    fn add(&mut self, encryptor: &Encryptor, index: u64, record: &[u8]) {
        // The salvaged state already has this entry's changes.
        if index < self.next_index() {
            return;
        }
        match decrypt_log_entry(encryptor, index, record.to_vec()) {
            Ok(entry) => {
                // Of two entries with the same index, keep the one from the later leader.
                let known = self.readable.get(&index).map(|known| known.log_id);
                if known < Some(entry.log_id) {
                    self.readable.insert(index, entry);
                }
            }
            // A newer release wrote the entry.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                self.refused.insert(index, error);
            }
            Err(error) => {
                // A record is intact if only its encryption key is missing. Any other record is
                // damaged, and is left out.
                let is_missing = |key: u32| !encryptor.status().holds.contains(&key);
                if key_of(record).is_some_and(is_missing) {
                    let error = io::Error::other(format!("{error}. Restore the keys"));
                    self.refused.insert(index, error);
                }
            }
        }
    }

    pub fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Returns the entry that continues the log, or `None` at a gap or at the end.
    pub fn next_in_order(&mut self) -> io::Result<Option<LogEntry>> {
        let index = self.next_index();
        let Some(entry) = self.readable.get(&index) else {
            return match self.refused.remove(&index) {
                Some(error) => Err(error),
                None => Ok(None),
            };
        };
        // Every leader begins with a blank entry. If that entry is missing, stop: `self.last` may
        // be a stale entry that the blank entry should have replaced.
        let continues = self.last.is_none_or(|last| {
            let is_blank = matches!(entry.payload, EntryPayload::Blank);
            let has_same_leader = entry.log_id.leader_id == last.leader_id;
            let begins_newer_leader = is_blank && entry.log_id > last;
            has_same_leader || begins_newer_leader
        });
        if !continues {
            return Ok(None);
        }
        self.last = Some(entry.log_id);
        Ok(self.readable.remove(&index))
    }

    /// Returns the remaining entries in order, even across gaps, and without stale entries.
    pub fn into_rest(self) -> Vec<LogEntry> {
        // Log IDs are ordered by term first, so a stale entry's ID is below an earlier entry's.
        let mut highest = self.last;
        let mut current = Vec::new();
        for entry in self.readable.into_values() {
            if Some(entry.log_id) >= highest {
                highest = Some(entry.log_id);
                current.push(entry);
            }
        }
        current
    }
}
