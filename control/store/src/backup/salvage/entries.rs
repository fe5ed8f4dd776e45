//! Collects the readable log entries of a damaged replica, and puts them in order. The entries come
//! from the replica's database and from its *journals*, the two files to which new entries are
//! first written.
//!
//! A journal also holds stale entries, which a later leader has truncated. An entry of a later term
//! therefore replaces an entry with the same index. An entry is ignored if its term is lower than
//! that of the entry before it.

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
    /// Reads the entries after `applied`. The log is known to have reached the index just below
    /// `end`, and may be longer.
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
        if index < self.next_index() {
            return;
        }
        match decrypt_log_entry(encryptor, index, record.to_vec()) {
            Ok(entry) => {
                let known = self.readable.get(&index).map(|known| known.log_id);
                if known < Some(entry.log_id) {
                    self.readable.insert(index, entry);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                self.refused.insert(index, error);
            }
            Err(error) => {
                // The record is not damaged if its encryption key is merely missing from the key
                // ring.
                if key_of(record).is_some_and(|key| !encryptor.status().holds.contains(&key)) {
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
            return self.refused.remove(&index).map_or(Ok(None), Err);
        };
        // An entry continues the log if it has the same leader as the last one, or if it is the
        // blank entry with which a newer leader begins. Otherwise the last applied entry may be
        // stale: `entry` may have followed a different entry with the same index.
        let continues = self.last.is_none_or(|last| {
            let is_blank = matches!(entry.payload, EntryPayload::Blank);
            entry.log_id.leader_id == last.leader_id || (is_blank && entry.log_id > last)
        });
        if !continues {
            return Ok(None);
        }
        self.last = Some(entry.log_id);
        Ok(self.readable.remove(&index))
    }

    /// Returns the remaining entries in order, even across gaps, and without stale entries.
    pub fn into_rest(self) -> Vec<LogEntry> {
        let mut last = self.last;
        let is_current = |entry: &LogEntry| {
            last = last.max(Some(entry.log_id));
            last == Some(entry.log_id)
        };
        self.readable.into_values().filter(is_current).collect()
    }
}
