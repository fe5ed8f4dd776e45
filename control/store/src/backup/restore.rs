//! Writes a backup to a new datastore, and opens the result as a starting server does (ADR 95).
//!
//! The objects are never all in memory at once. They are written as they are read, and opening the
//! result does not load them.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use caravel_api::{Key, KeyRange, Revision};
use openraft::impls::leader_id_adv::LeaderId;
use tokio::sync::oneshot;

use super::{Backup, BackupError, REVISIONS_APART};
use crate::disk::io::{Job, Writer};
use crate::disk::keys::{self, KEY_BYTES};
use crate::disk::open::{
    DATABASE, GUARD, OpenError, Recovered, contains_datastore, open_directory,
};
use crate::disk::record::Applied;
use crate::objects::state::State;
use crate::objects::stubs::Stubs;
use crate::raft::{LogId, Membership, Vote};
use crate::replication::generation;
use crate::replication::level;
use crate::store::config::StoreConfig;

/// The bytes of sled's page cache for [`rehearse`]. It is small, because a rehearsal shares the
/// machine with a running server and reads each page only once.
const REHEARSAL_CACHE: u64 = 1 << 20;

/// A datastore that was written from a backup.
#[derive(Debug)]
pub struct Restored {
    /// The new cluster's ID: 32 hexadecimal digits.
    pub cluster: String,
    /// The JSON of the objects that the caller asked for in [`Backup::capture`].
    pub captured: BTreeMap<Key, Bytes>,
}

/// Restores a backup to `config.dir` as a new cluster of one server, without the objects in `leave_out`. Blocks until
/// the result has been opened. `progress` gets the number of objects that were read.
///
/// # Errors
/// See [`BackupError`]. If the directory already holds a datastore, it is not changed. Otherwise,
/// whatever was written is removed after an error.
pub fn restore(
    config: &StoreConfig,
    mut backup: Backup<'_>,
    leave_out: &[KeyRange],
    progress: &mut dyn FnMut(u64),
) -> Result<Restored, BackupError> {
    write_and_open(config, None, &mut backup, leave_out, &mut |objects| {
        progress(objects);
        true
    })
}

/// Tests a backup by restoring it, as [`restore`] does, into the scratch directory `dir`. The
/// datastore is encrypted with a key that is never stored, so nobody can read any files that a
/// crash leaves behind. The restore stops if `progress` returns false.
///
/// # Errors
/// See [`BackupError`].
pub fn rehearse(
    dir: &Path,
    backup: &mut Backup<'_>,
    leave_out: &[KeyRange],
    progress: &mut dyn FnMut(u64) -> bool,
) -> Result<(), BackupError> {
    let mut config = StoreConfig::single(dir, "");
    config.limits.cache_bytes = REHEARSAL_CACHE;
    write_and_open(&config, Some(keys::random()), backup, leave_out, progress).map(drop)
}

/// Opens a datastore that an earlier restore has written, and returns its cluster's ID.
///
/// # Errors
/// The datastore is absent or incomplete, or a server would refuse it.
pub fn open_restored(config: &StoreConfig) -> Result<String, BackupError> {
    open_result(config, None)
}

/// Writes the backup to a new datastore, and checks that a server could open it. `key` is a
/// rehearsal's encryption key. Without one, the key ring of `config` is used.
fn write_and_open(
    config: &StoreConfig,
    key: Option<[u8; KEY_BYTES]>,
    backup: &mut Backup<'_>,
    leave_out: &[KeyRange],
    progress: &mut dyn FnMut(u64) -> bool,
) -> Result<Restored, BackupError> {
    // Refuse a directory that holds a datastore, or a part of one.
    if contains_datastore(&config.dir) {
        return Err(BackupError::DatastoreExists(config.dir.clone()));
    }
    // Refuse a backup whose formats (its feature level) this release does not support.
    level::check_supported(backup.level, config.supports)?;
    let attempt = || {
        let empty = open_directory(config, key)?;
        let restored = write(empty, config, backup, leave_out, progress)?;
        open_result(config, key)?;
        Ok(restored)
    };
    // sled panics on some errors of the disk.
    let result = catch_unwind(AssertUnwindSafe(attempt)).unwrap_or_else(|_| {
        Err(BackupError::Write(io::Error::other(
            "the database panicked",
        )))
    });
    if result.is_err() {
        // Remove the partial datastore, because a server would mistake it for an empty one.
        _ = fs::remove_dir_all(config.dir.join(DATABASE));
        _ = fs::remove_file(config.dir.join(GUARD));
    }
    result
}

/// Opens the restored datastore without loading its objects, and returns its cluster's ID.
fn open_result(config: &StoreConfig, key: Option<[u8; KEY_BYTES]>) -> Result<String, BackupError> {
    // Opening the directory would create an empty datastore, so check first that one exists. Every
    // datastore has the file `GUARD`.
    if !config.dir.join(GUARD).exists() {
        return Err(BackupError::Empty(config.dir.clone()));
    }
    let found = open_directory(&without_objects(config), key).map_err(|error| match error {
        OpenError::Damaged { what, .. } => BackupError::Unopenable(what),
        error => error.into(),
    })?;
    if let Some(lost) = found.unreadable_objects {
        return Err(BackupError::Unopenable(lost.what));
    }
    if found.applied.is_none() {
        return Err(BackupError::Empty(config.dir.clone()));
    }
    Ok(format!("{:032x}", found.identity.cluster))
}

/// Returns a configuration that loads only a stub of each object: its key and revision.
pub(super) fn without_objects(config: &StoreConfig) -> StoreConfig {
    StoreConfig {
        stubs: Some(Arc::new(Stubs::new(vec![KeyRange::all()]))),
        ..config.clone()
    }
}

/// Writes the backup's objects and an initial Raft state to the empty store `empty`:
///
/// 1. Copy the objects, one batch at a time.
/// 2. Write the record of the cluster's *generation*, a number that rises with each restore, and
///    the backup's overrides.
/// 3. Write a Raft state in which this server is the only voter, and the leader.
pub(crate) fn write(
    empty: Recovered,
    config: &StoreConfig,
    backup: &mut Backup<'_>,
    leave_out: &[KeyRange],
    progress: &mut dyn FnMut(u64) -> bool,
) -> Result<Restored, BackupError> {
    let mut writer = empty.writer;
    let mut captured = BTreeMap::new();
    // The generation is stored as an object. Step 1 sets that object aside here, for step 2.
    let mut generation_state = State::default();
    let (mut read, mut written) = (0, 0);
    while let Some(mut objects) = backup.next_objects()? {
        read += objects.len() as u64;
        objects.retain(|entry| !leave_out.iter().any(|range| range.contains(&entry.key)));
        objects.retain(|entry| !backup.overrides.contains_key(&entry.key));
        for entry in objects.extract_if(.., |entry| entry.key == generation::KEY) {
            generation_state.load(entry);
        }
        let wanted = objects
            .iter()
            .filter(|entry| backup.capture.contains(&entry.key));
        captured.extend(wanted.map(|entry| (entry.key.clone(), entry.json.clone())));
        writer
            .restore_objects(&objects)
            .map_err(BackupError::Write)?;
        written += objects.len() as u64;
        if !progress(read) {
            return Err(BackupError::Stopped);
        }
    }

    // Give the new cluster a higher generation than the backup's.
    let cluster = format!("{:032x}", empty.identity.cluster);
    let next = generation::of(&generation_state, &backup.head.cluster).saturating_add(1);
    generation_state.set_revision(Revision(backup.head.revision));
    generation::set(
        &mut generation_state,
        &cluster,
        next.max(backup.min_generation),
    );
    let overrides = backup.overrides.values().flatten();
    let records = Vec::from_iter(
        generation_state
            .entries_after(None)
            .chain(overrides)
            .cloned(),
    );
    writer
        .restore_objects(&records)
        .map_err(BackupError::Write)?;

    let me = empty.identity.node;
    // Start the log after index 1, as if that entry had been purged. A server that joins later then
    // always gets a snapshot. Replaying the log would not give it the restored objects.
    let log_id = LogId {
        leader_id: LeaderId {
            term: 1,
            node_id: me,
        },
        index: 1,
    };
    let node = openraft::BasicNode {
        addr: config.address.clone(),
    };
    let members =
        openraft::Membership::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, node)]))
            .expect("one voter that is a node is a membership");
    // By default, skip far ahead, past the revisions that the old cluster used after the backup.
    let default_revision = backup.head.revision + REVISIONS_APART;
    let applied = Applied {
        log_id: Some(log_id),
        membership: Membership::new(Some(log_id), members),
        revision: Revision(backup.first_revision.unwrap_or(default_revision)),
        level: backup.level,
        count: written + records.len() as u64,
    };
    finish(writer, &applied, log_id).map_err(BackupError::Write)?;
    Ok(Restored { cluster, captured })
}

/// Writes the records that make the store the leader of its cluster, and closes the store.
fn finish(mut writer: Writer, applied: &Applied, log_id: LogId) -> io::Result<()> {
    writer.restore_applied(applied)?;
    let vote = Vote {
        leader_id: log_id.leader_id,
        committed: true,
    };
    // No writer thread runs, so drive the writer here. Each job reports its result on a channel.
    // Purging up to `log_id` makes the empty log continue after that entry.
    let (voted, vote_result) = oneshot::channel();
    let (purged, purge_result) = oneshot::channel();
    let (closed, shutdown_result) = oneshot::channel();
    writer.run_jobs(vec![
        Job::Vote(vote, voted),
        Job::Purge {
            up_to: log_id,
            reply: purged,
        },
    ]);
    // Each step returns whether more work is due.
    while writer.background_step() {}
    writer.run_jobs(vec![Job::Shutdown { reply: closed }]);
    writer.finish();
    for mut reply in [vote_result, purge_result, shutdown_result] {
        let unanswered = |_| io::Error::other("the disk did not respond");
        let job_result = reply.try_recv().map_err(unanswered)?;
        job_result?;
    }
    Ok(())
}
