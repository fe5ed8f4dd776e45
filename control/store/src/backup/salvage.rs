//! Turns a replica with a damaged log into a backup, and lists the writes that are lost (ADR 95).
//!
//! Salvage loads the objects from disk, and replays the log up to the first unreadable entry, the
//! *gap*. Later entries are only reported, because their outcome depends on the missing one.
//!
//! ```text
//! entries:   0..=5            6..=8      9         10..=12
//!            already applied  replayed   the gap   readable, but lost; their keys are reported
//! ```
//!
//! Objects are written to disk in checkpoints that cover many entries. A checkpoint that a crash
//! interrupted may already have overwritten some objects with changes from beyond the gap. These
//! objects cannot be rolled back, so they are kept and reported.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use caravel_api::Key;
use openraft::EntryPayload;

use super::restore::without_objects;
use super::{BackupError, Survivor};
use crate::disk::backend::Backend;
use crate::disk::backend::sled::SledBackend;
use crate::disk::encryption::Encryptor;
use crate::disk::guard::Guard;
use crate::disk::keys::KeyRing;
use crate::disk::open::{DATABASE, GUARD, OpenError, contains_datastore, from_disk, open};
use crate::disk::record::{self, Applied, Identity, RecordError, Redo, names};
use crate::objects::state::State;
use crate::objects::state::redo::Skipped;
use crate::objects::txn::Change;
use crate::raft::machine::replay;
use crate::raft::{Command, LogEntry};
use crate::replication::level;
use crate::store::config::StoreConfig;
use entries::Entries;

mod entries;
#[cfg(test)]
mod tests;

/// The readable part of a damaged replica.
pub struct Salvage {
    /// The damage that makes a server refuse to open the datastore.
    pub damage: String,
    /// The salvaged objects as a backup, and the IDs of the other members.
    pub survivor: Survivor,
    pub loss: Loss,
}

/// The writes that a salvage does not keep.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// Every change up to this revision is kept.
    pub revision: u64,
    /// The number of log entries after that revision. Each holds one or more writes.
    pub entries: u64,
    /// How many of those entries are unreadable, so that their keys are unknown.
    pub unreadable: u64,
    /// Whether the guard file, which records the log's end outside the database, was readable. If
    /// not, more entries may be lost.
    pub is_exact: bool,
    /// The keys that the lost but readable entries would have written or deleted. A write may be
    /// listed although it would have failed with a conflict.
    pub keys: BTreeSet<Key>,
    /// Whether some changes of the lost entries may have reached the objects.
    pub is_partial: bool,
    /// The objects that are known to have such a change.
    pub ahead: BTreeSet<Key>,
}

impl Salvage {
    /// Returns `None` if the datastore is not damaged. Blocks while it reads. The store must not be open.
    ///
    /// # Errors
    /// The datastore is absent, its keys are missing, or its objects are damaged too.
    pub fn read(config: &StoreConfig) -> Result<Option<Self>, BackupError> {
        if !contains_datastore(&config.dir) {
            return Err(BackupError::Empty(config.dir.clone()));
        }
        // Open the store as a server would, but without keeping the objects in memory.
        let unreadable_objects =
            open(&without_objects(config)).map(|opened| opened.unreadable_objects);
        let damage = match unreadable_objects {
            // Neither the log nor the objects are damaged.
            Ok(None) => return Ok(None),
            Ok(Some(unreadable)) => unreadable.what,
            Err(OpenError::Damaged { what, .. }) => what,
            Err(error) => return Err(error.into()),
        };
        let database = config.dir.join(DATABASE);
        if !database.join("db").exists() {
            return Err(BackupError::Unsalvageable(damage));
        }
        let encryptor = Encryptor::new(KeyRing::open(&config.keys_dir, false)?);
        let (state, identity, members, loss) =
            recover(config, &encryptor).map_err(|cause| match cause.kind() {
                io::ErrorKind::InvalidData => BackupError::Unsalvageable(cause.to_string()),
                _ => from_disk(&database, cause).into(),
            })?;
        Ok(Some(Self {
            damage,
            survivor: Survivor::new(state, identity, members, config)?,
            loss,
        }))
    }
}

/// Returns the state, the replica's identity, the IDs of all members, and the loss. The steps are:
///
/// 1. Read the metadata: the replica's identity, and how far its objects were written.
/// 2. Collect the readable log entries, and load the objects.
/// 3. Replay the entries up to the gap.
/// 4. Describe the entries from the gap on as the loss.
fn recover(
    config: &StoreConfig,
    encryptor: &Encryptor,
) -> io::Result<(State, Identity, BTreeSet<u64>, Loss)> {
    let database = config.dir.join(DATABASE);
    let mut backend = SledBackend::open(&database, config.limits.cache_bytes)?;
    let records = backend.meta()?;
    let decrypted_record = |name: &str| {
        let decrypt = |record: &Vec<u8>| encryptor.decrypt("meta", name.as_bytes(), record.clone());
        let record = records.get(name).map(decrypt).transpose();
        record.map_err(|error| invalid(format!("its record {name}: {error}")))
    };
    // The guard file has a second copy of the identity, and records where the log ends. It is
    // ignored if it is unreadable or belongs to another replica.
    let guard = Guard::open(&config.dir.join(GUARD)).ok();
    let guard = guard.as_ref().map(Guard::contents);
    let identity = parse(decrypted_record(names::IDENTITY)?, record::read_identity)?
        .or(guard.map(|guard| guard.identity))
        .ok_or_else(|| invalid("it does not say which server it belongs to"))?;
    let guard = guard.filter(|guard| guard.identity == identity);
    // The database numbers its sets of objects, and this is the number of the current set.
    let generation = parse(decrypted_record(names::GENERATION)?, record::read_number)?.unwrap_or(0);
    let committed = parse(decrypted_record(names::COMMITTED)?, record::read_log_id)?;
    // The applied record names the last entry whose changes are all in the objects on disk.
    let encrypted = backend.applied(generation)?;
    let decrypted = encrypted.map(|record| encryptor.decrypt("applied", b"", record));
    let decrypted = decrypted.transpose().map_err(invalid)?;
    let applied = parse(decrypted, record::read_applied)?.unwrap_or_default();
    // The redo record describes the last checkpoint that began. It matters only if that checkpoint
    // was interrupted, and so ends later than the applied record.
    let redo = parse(decrypted_record(names::REDO)?, record::read_redo)?
        .filter(|redo| redo.generation == generation && redo.until.log_id > applied.log_id);
    // No object on disk is newer than this position in the log.
    let objects_written_to = redo.as_ref().map_or(&applied, |redo| &redo.until);
    // Fail if this release does not support the `level`, the version of the log entry formats.
    level::check_supported(objects_written_to.level, config.supports)?;

    // Unreadable entries at the log's end must count as lost too, so find that end (exclusive) from
    // other evidence: the commit index, the objects and the guard file.
    let known_ids = [committed, objects_written_to.log_id].into_iter().flatten();
    let end_in_database = known_ids.map(|id| id.index + 1).max().unwrap_or(0);
    let known_end = end_in_database.max(guard.map_or(0, |guard| guard.flushed));
    let mut entries = Entries::read(
        &mut backend,
        &database,
        encryptor,
        applied.log_id,
        known_end,
    )?;
    let mut state = load_objects(
        &mut backend,
        encryptor,
        generation,
        &applied,
        redo.is_some(),
    )?;
    state.raise_level(objects_written_to.level);

    // The members are taken from the newest readable membership entry, even one beyond the gap.
    let mut members = objects_written_to.membership.membership().clone();
    let mut note_members = |entry: &LogEntry| {
        if let EntryPayload::Membership(newer) = &entry.payload
            && Some(entry.log_id) > objects_written_to.log_id
        {
            members = newer.clone();
        }
    };
    while let Some(entry) = entries.next_in_order()? {
        note_members(&entry);
        match &redo {
            // The entry is in the interrupted checkpoint, so some objects already have its changes.
            Some(redo) if Some(entry.log_id) <= redo.until.log_id => {
                redo_entry(&mut state, &entry, redo)?
            }
            _ => replay(&mut state, &entry, config.supports)?,
        }
    }

    let gap = entries.next_index();
    let after_gap = entries.into_rest();
    after_gap.iter().for_each(note_members);
    let is_exact = guard.is_some();
    let loss = describe_loss(
        &state,
        gap,
        &after_gap,
        known_end,
        objects_written_to,
        is_exact,
    );
    // Objects may have changes from beyond the gap. The state's revision must cover those too.
    state.set_revision(state.revision().max(objects_written_to.revision));
    let members = members.nodes().map(|(id, _)| *id).collect();
    Ok((state, identity, members, loss))
}

/// Describes the log entries from the index `gap` on. `state` has been replayed up to the gap.
fn describe_loss(
    state: &State,
    gap: u64,
    after_gap: &[LogEntry],
    known_end: u64,
    objects_written_to: &Applied,
    is_exact: bool,
) -> Loss {
    let readable_end = after_gap.last().map_or(gap, |entry| entry.log_id.index + 1);
    let lost_entries = readable_end.max(known_end) - gap;
    // The interrupted checkpoint wrote these objects with changes from lost entries.
    let ahead = state
        .entries_after(None)
        .filter(|object| object.revision > state.revision());
    Loss {
        revision: state.revision().0,
        entries: lost_entries,
        unreadable: lost_entries - after_gap.len() as u64,
        is_exact,
        keys: after_gap.iter().flat_map(changed_keys).collect(),
        is_partial: objects_written_to.log_id.is_some_and(|id| id.index >= gap),
        ahead: ahead.map(|object| object.key.clone()).collect(),
    }
}

/// Loads the objects from the disk. If a checkpoint was interrupted, their number cannot be checked
/// against the applied record.
fn load_objects(
    backend: &mut dyn Backend,
    encryptor: &Encryptor,
    generation: u64,
    applied: &Applied,
    was_checkpoint_interrupted: bool,
) -> io::Result<State> {
    let mut state = State::default();
    backend.scan_objects(generation, &mut |key, encrypted| {
        let bad = |error: &dyn Display| invalid(format!("its object {key}: {error}"));
        let record = encryptor.decrypt("state", key.as_bytes(), encrypted);
        let record = record.map_err(|error| bad(&error))?;
        let object = record::read_object(key.clone(), &record).map_err(|error| bad(&error))?;
        state.load(Arc::new(object));
        Ok(())
    })?;
    let (found, written) = (state.count() as u64, applied.count);
    if !was_checkpoint_interrupted && found != written {
        return Err(invalid(format!(
            "it has {found} objects, but {written} were written"
        )));
    }
    state.set_revision(applied.revision);
    Ok(state)
}

/// Applies an entry of the interrupted checkpoint, whose changes some objects already have. `redo`
/// is the record that describes the checkpoint.
fn redo_entry(state: &mut State, entry: &LogEntry, redo: &Redo) -> io::Result<()> {
    let EntryPayload::Normal(Command::Batch(batch)) = &entry.payload else {
        return Ok(());
    };
    for (proposal, number) in batch.0.iter().zip(0..) {
        // An entry holds several proposals (transactions). The redo record lists what had no
        // effect: a single change as `Some(change)`, and a whole proposal as `None`.
        let is_skipped = |change| {
            redo.skipped.contains(&Skipped {
                index: entry.log_id.index,
                proposal: number,
                change,
            })
        };
        let whole_proposal = None;
        if !is_skipped(whole_proposal) {
            let skips = |change| is_skipped(Some(change));
            let redone = state.redo(&proposal.txn, skips, &mut BTreeSet::new());
            redone.map_err(invalid)?;
        }
    }
    Ok(())
}

fn changed_keys(entry: &LogEntry) -> Vec<Key> {
    let EntryPayload::Normal(Command::Batch(batch)) = &entry.payload else {
        return Vec::new();
    };
    let changes = batch.0.iter().flat_map(|proposal| &proposal.txn.changes);
    let writes = changes.filter(|change| !matches!(change, Change::Check { .. }));
    writes.map(|change| change.key().clone()).collect()
}

fn parse<T>(
    record: Option<Vec<u8>>,
    decode: fn(&[u8]) -> Result<T, RecordError>,
) -> io::Result<Option<T>> {
    let parsed = record.map(|record| decode(&record)).transpose();
    parsed.map_err(|error| io::Error::new(error.kind(), error.to_string()))
}

fn invalid(what: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_string())
}
