//! Loads a replica's objects from its disk.
//!
//! Objects are written later than the Raft log, in batches called *checkpoints*. The *applied
//! record* names the log entry at which the last complete checkpoint ends. The *redo record* names
//! the entry at which the most recently started checkpoint ends. If the two differ, a crash has
//! left a mix of old and new objects, and the log entries in between are replayed.
//!
//! The database can hold several sets of objects, and the argument `generation` selects one.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use caravel_api::{Key, Revision};
use openraft::EntryPayload;
use parking_lot::Mutex;

use super::invalid;
use super::spawn::process_in_parallel;
use crate::disk::backend::Backend;
use crate::disk::encryption::Encryptor;
use crate::disk::io::reencrypt::OldRecords;
use crate::disk::io::{Redone, decrypt_log_entry};
use crate::disk::record::{self, Redo};
use crate::objects::entry::Entry;
use crate::objects::state::State;
use crate::objects::state::redo::Skipped;
use crate::raft::{Command, LogId};
use crate::replication::level;
use crate::store::config::StoreConfig;

/// The number of log entries that are read at once.
const READ_BATCH: u64 = 256;

/// Reads and decrypts the applied record. If the record has an older encryption key, `old_records`
/// notes that it must be encrypted again.
pub(super) fn load_applied(
    backend: &mut dyn Backend,
    encryptor: &Encryptor,
    generation: u64,
    old_records: &mut OldRecords,
) -> io::Result<record::Applied> {
    let Some(encrypted) = backend.applied(generation)? else {
        return Ok(record::Applied::default());
    };
    old_records.reencrypt_if(encryptor.is_old(&encrypted));
    let decrypted = encryptor
        .decrypt("applied", b"", encrypted)
        .map_err(|error| invalid(error.to_string()))?;
    record::read_applied(&decrypted)
        .map_err(|error| io::Error::new(error.kind(), error.to_string()))
}

/// Loads the state as of its applied record. If a checkpoint was being written, replays the log up
/// to the end of that checkpoint.
pub(super) fn load_state(
    backend: &mut dyn Backend,
    encryptor: &Encryptor,
    generation: u64,
    (applied, redo): (&record::Applied, Option<Redo>),
    config: &StoreConfig,
    old_records: &mut OldRecords,
) -> io::Result<(State, Redone)> {
    // The redo record is obsolete if its checkpoint was completed.
    let redo = redo.filter(|redo| redo.until.log_id > applied.log_id);
    // No object on disk may be newer than this position in the log.
    let checkpoint_end = match &redo {
        Some(redo) => &redo.until,
        None => applied,
    };
    // The *level* is the version of the data formats. Refuse a level that this release does not
    // support.
    level::check_supported(checkpoint_end.level, config.supports)?;
    let mut state = State::default();
    // A tool that reads a stopped server's data may not need every object's content. To save
    // memory, such objects are loaded as *stubs*, which keep only the key, revision and size.
    state.set_stubs(config.stubs.clone());
    state.raise_level(checkpoint_end.level);
    // One thread reads the records, and several decrypt and parse them. `old_records` notes whether
    // a record has an older encryption key, so that the key rotation can be resumed.
    let state = Mutex::new(state);
    let scan = |sink: &mut dyn FnMut(Key, Vec<u8>) -> io::Result<()>| {
        backend.scan_objects(generation, &mut |key, encrypted| {
            old_records.reencrypt_if(encryptor.is_old(&encrypted));
            sink(key, encrypted)
        })
    };
    process_in_parallel(scan, |batch| {
        let objects = batch
            .into_iter()
            .map(|(key, encrypted)| {
                decode_object(encryptor, key, encrypted, checkpoint_end.revision)
            })
            .collect::<io::Result<Vec<_>>>()?;
        let mut state = state.lock();
        for object in objects {
            state.load(object);
        }
        Ok(())
    })?;
    let mut state = state.into_inner();
    state.set_revision(applied.revision);
    // `redone` has the replayed changes, which still have to be written to the objects on disk.
    let redone = match redo {
        Some(redo) => replay_log(backend, encryptor, &mut state, applied.log_id, redo)?,
        None => Redone::default(),
    };
    // Comparing with the recorded count and revision detects objects that the database has lost.
    let expected = redone.applied.as_ref().unwrap_or(applied);
    if (state.count() as u64, state.revision()) != (expected.count, expected.revision) {
        return Err(invalid(format!(
            "it has {} objects at revision {}, but {} at {} were written",
            state.count(),
            state.revision(),
            expected.count,
            expected.revision
        )));
    }
    Ok((state, redone))
}

fn decode_object(
    encryptor: &Encryptor,
    key: Key,
    encrypted: Vec<u8>,
    max_revision: Revision,
) -> io::Result<Arc<Entry>> {
    let name = key.clone();
    let bad = |error: &dyn std::fmt::Display| invalid(format!("its object {name}: {error}"));
    let decrypted = encryptor
        .decrypt("state", key.as_bytes(), encrypted)
        .map_err(|error| bad(&error))?;
    let entry = record::read_object(key, &decrypted)
        .map_err(|error| io::Error::new(error.kind(), format!("its object {name}: {error}")))?;
    if entry.revision > max_revision {
        return Err(bad(&"it is newer than the state it belongs to"));
    }
    Ok(Arc::new(entry))
}

/// Replays the log entries after `from`, up to the end of the interrupted checkpoint.
fn replay_log(
    backend: &mut dyn Backend,
    encryptor: &Encryptor,
    state: &mut State,
    from: Option<LogId>,
    redo: Redo,
) -> io::Result<Redone> {
    let end = redo.until.log_id.map_or(0, |id| id.index + 1);
    // The replay must skip the writes that had no effect originally: refused transactions, and
    // deletions of absent keys. It cannot detect them again, because the objects on disk may
    // already be newer. So the redo record lists them.
    let skipped: BTreeSet<Skipped> = redo.skipped.iter().copied().collect();
    // The keys of the objects that the replay changes.
    let mut touched = BTreeSet::new();
    let mut next = from.map_or(0, |id| id.index + 1);
    tracing::info!(
        from = next,
        end,
        "a write of objects was interrupted: replaying the log"
    );
    while next < end {
        let first = next;
        for (index, encrypted) in backend.read_log(first, end.min(first + READ_BATCH))? {
            // The log lacks the entry `next`. The outer loop then reads again from `next`, gets no
            // further, and returns the error below.
            if index != next {
                break;
            }
            next += 1;
            let log_entry = decrypt_log_entry(encryptor, index, encrypted)?;
            let EntryPayload::Normal(Command::Batch(batch)) = log_entry.payload else {
                continue;
            };
            // Each proposal in a log entry is one transaction.
            let proposals = &batch.0;
            for (number, proposal) in (0..).zip(proposals.iter()) {
                let whole_proposal = Skipped {
                    index,
                    proposal: number,
                    change: None,
                };
                if skipped.contains(&whole_proposal) {
                    continue;
                }
                let is_change_skipped = |at| {
                    skipped.contains(&Skipped {
                        index,
                        proposal: number,
                        change: Some(at),
                    })
                };
                state
                    .redo(&proposal.txn, is_change_skipped, &mut touched)
                    .map_err(|error| invalid(error.to_string()))?;
            }
        }
        if next == first {
            return Err(invalid(format!("its log lacks entry {next}")));
        }
    }
    let changed = touched.into_iter().map(|key| {
        let entry = state.get(&key).cloned();
        (key, entry)
    });
    Ok(Redone {
        changed: changed.collect(),
        skipped: redo.skipped,
        applied: Some(redo.until),
    })
}
