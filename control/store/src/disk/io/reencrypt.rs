//! Rotates the encryption key while the store keeps serving.
//!
//! From [`Writer::choose_key`] on, every record is encrypted with the new key. The disk thread
//! (`Writer`) re-encrypts older records in small steps between its jobs: first the objects, then
//! the record of the last applied entry, then Raft's metadata. A restart resumes the work.
//!
//! The Raft log is not rewritten. Its old entries are removed by the next *purge* of the log, which
//! `replication::retention` requests.

use std::io;
use std::sync::atomic::Ordering;

use caravel_api::Key;

use super::{Ack, Reply, Writer};
use crate::disk::encryption::{EncryptionError, Encryptor};
use crate::disk::keys::KeyError;

/// The bytes of objects that one step re-encrypts.
const STEP_BYTES: usize = 64 << 10;

/// The records that may still be encrypted with an older key.
#[derive(Default)]
pub(crate) struct OldRecords {
    /// Log records below this index may have an older key. It is 0 if there are none.
    pub log_below: u64,
    /// The position of the scan that re-encrypts objects and metadata, or `None` if none is needed.
    pub scan: Option<ScanPosition>,
}

impl OldRecords {
    /// Schedules the scan if a record outside the log was found to have an older key.
    pub fn reencrypt_if(&mut self, is_old: bool) {
        if is_old && self.scan.is_none() {
            self.scan = Some(ScanPosition::default());
        }
    }
}

/// The last object that was re-encrypted, or `None` before the first.
#[derive(Default)]
pub(crate) struct ScanPosition(Option<Key>);

impl Writer {
    /// Encrypts with key `id` from now on. The result is queued in `done`, to be sent to `reply`.
    pub(super) fn choose_key(
        &mut self,
        id: u32,
        reply: Reply<Result<(), KeyError>>,
        done: &mut Vec<Ack>,
    ) -> io::Result<()> {
        // The pending log records were encrypted with the old key.
        self.write_log()?;
        let chosen = self.encryptor.choose(id);
        if chosen.is_ok() {
            self.old_key_records.log_below = self.log_end;
            self.old_key_records.scan = Some(ScanPosition::default());
            self.publish_old_records();
            tracing::info!(key = id, "re-encrypting records with a new key");
        }
        done.push(Ack::KeySwitch(chosen, reply));
        Ok(())
    }

    /// Restarts a running scan after a snapshot was installed, because the key may have changed
    /// while the snapshot's objects were being written.
    pub(super) fn reencrypt_from_start(&mut self) {
        if self.old_key_records.scan.is_some() {
            self.old_key_records.scan = Some(ScanPosition::default());
        }
    }

    /// Does one step of the rotation.
    pub(super) fn step_reencrypt(&mut self) -> io::Result<()> {
        self.forget_old_log_if_purged()?;
        // The scan waits while a snapshot is being installed, because that replaces all objects.
        if self.install.is_some() {
            return Ok(());
        }
        // Taking the position ends the scan, unless a new position is stored below.
        let Some(ScanPosition(after)) = self.old_key_records.scan.take() else {
            return Ok(());
        };
        let objects = self
            .backend
            .objects_after(self.generation, after.as_ref(), STEP_BYTES)?;
        let Some((last, _)) = objects.last() else {
            return self.finish_scan();
        };
        let next_position = ScanPosition(Some(last.clone()));
        self.reencrypt_objects(objects)?;
        self.old_key_records.scan = Some(next_position);
        Ok(())
    }

    /// Resets `log_below` once a purge has removed all old log records, or the log is empty.
    fn forget_old_log_if_purged(&mut self) -> io::Result<()> {
        let had_old_log = self.old_key_records.log_below > 0;
        let is_purge_finished = self.pending_removal_below.is_none();
        let is_old_log_gone =
            self.purged_below >= self.old_key_records.log_below || self.log_end == 0;
        if had_old_log && is_purge_finished && is_old_log_gone {
            // The old key may be retired after this, so a power failure must not bring back the
            // purged records.
            self.flush()?;
            self.old_key_records.log_below = 0;
            self.publish_old_records();
        }
        Ok(())
    }

    fn reencrypt_objects(&mut self, objects: Vec<(Key, Vec<u8>)>) -> io::Result<()> {
        let mut writes = Vec::new();
        for (row, encrypted) in objects {
            if self.encryptor.is_old(&encrypted) {
                let record = reencrypted(&self.encryptor, "state", row.as_bytes(), encrypted)?;
                writes.push((row, Some(record)));
            }
        }
        if !writes.is_empty() {
            self.backend.write_objects(self.generation, writes, None)?;
        }
        Ok(())
    }

    /// Re-encrypts the record of the last applied entry and Raft's metadata, and flushes.
    fn finish_scan(&mut self) -> io::Result<()> {
        if let Some(encrypted) = self.backend.applied(self.generation)?
            && self.encryptor.is_old(&encrypted)
        {
            let applied = reencrypted(&self.encryptor, "applied", b"", encrypted)?;
            let no_objects = Vec::new();
            self.backend
                .write_objects(self.generation, no_objects, Some(&applied))?;
        }
        for (name, encrypted) in self.backend.meta()? {
            if self.encryptor.is_old(&encrypted) {
                let record = reencrypted(&self.encryptor, "meta", name.as_bytes(), encrypted)?;
                self.backend.put_meta(&name, &record)?;
            }
        }
        self.write_log()?;
        self.flush()?;
        self.publish_old_records();
        tracing::info!("everything but the log is encrypted with the current key");
        Ok(())
    }

    /// Copies `self.old_key_records` to the shared `Encryptor`, where other threads can read it.
    pub(super) fn publish_old_records(&self) {
        let encryptor = &self.encryptor;
        encryptor
            .old_log_below
            .store(self.old_key_records.log_below, Ordering::Relaxed);
        encryptor
            .old_state
            .store(self.old_key_records.scan.is_some(), Ordering::Relaxed);
    }
}

/// Decrypts a record, and encrypts it with the current key. A record is bound to the sled `tree`
/// and the `row` in which it is stored.
fn reencrypted(
    encryptor: &Encryptor,
    tree: &str,
    row: &[u8],
    encrypted: Vec<u8>,
) -> io::Result<Vec<u8>> {
    let plain = encryptor
        .decrypt(tree, row, encrypted)
        .map_err(|error: EncryptionError| {
            let what = String::from_utf8_lossy(row).into_owned();
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{tree} {what}: {error}"),
            )
        })?;
    Ok(encryptor.encrypt(tree, row, &plain))
}
