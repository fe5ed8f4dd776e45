//! Rotates the encryption key while the store keeps serving.
//!
//! From [`Writer::choose_key`] on, every record is encrypted with the new key. Older records are re-encrypted in small steps between
//! jobs: objects, then the applied index, then `meta`. The log is not rewritten; its old entries are removed by the next purge, which
//! housekeeping requests. A restart resumes the work.

use std::io;
use std::sync::atomic::Ordering;

use caravel_api::Key;

use super::{Done, Reply, Writer};
use crate::disk::encryption::{EncryptionError, Encryptor};
use crate::keys::KeyError;

/// Bytes of objects encrypted again between two turns.
const STEP_BYTES: usize = 64 << 10;

/// What may still be encrypted with an older key.
#[derive(Default)]
pub(crate) struct OldRecords {
    /// Log records below this; 0: none.
    pub log_below: u64,
    /// Objects, from the start or after the one named.
    pub state: Option<After>,
}

impl OldRecords {
    /// A record outside the log was met.
    pub fn see(&mut self, is_old: bool) {
        if is_old && self.state.is_none() {
            self.state = Some(After::default());
        }
    }
}

/// The last object that is done.
#[derive(Default)]
pub(crate) struct After(Option<Key>);

impl Writer {
    /// Encrypts with key `id` from now on.
    pub(super) fn choose_key(
        &mut self,
        id: u32,
        reply: Reply<Result<(), KeyError>>,
        done: &mut Vec<Done>,
    ) -> io::Result<()> {
        // What waits was encrypted before.
        self.write_log()?;
        let chosen = self.encryptor.choose(id);
        if chosen.is_ok() {
            self.old.log_below = self.log_end;
            self.old.state = Some(After::default());
            self.tell_old();
            tracing::info!(key = id, "re-encrypting records with a new key");
        }
        done.push(Done::Chosen(chosen, reply));
        Ok(())
    }

    /// A snapshot that was being installed may hold records of both keys.
    pub(super) fn reencrypt_from_start(&mut self) {
        if self.old.state.is_some() {
            self.old.state = Some(After::default());
        }
    }

    /// Some records more; nothing while a snapshot is being installed, which is written anew anyway.
    pub(super) fn step_reencrypt(&mut self) -> io::Result<()> {
        if self.old.log_below > 0
            && self.purge_below.is_none()
            && (self.purged_below >= self.old.log_below || self.log_end == 0)
        {
            // A key may be put aside now, so that no power cut may bring back what it encrypted.
            self.flush()?;
            self.old.log_below = 0;
            self.tell_old();
        }
        if self.install.is_some() {
            return Ok(());
        }
        let Some(After(after)) = self.old.state.take() else {
            return Ok(());
        };
        let records = self
            .backend
            .some_state(self.generation, after.as_ref(), STEP_BYTES)?;
        if let Some((last, _)) = records.last() {
            let last = last.clone();
            let mut ops = Vec::new();
            for (key, encrypted) in records {
                if self.encryptor.is_old(&encrypted) {
                    let again = again(&self.encryptor, "state", key.as_bytes(), encrypted)?;
                    ops.push((key, Some(again)));
                }
            }
            if !ops.is_empty() {
                self.backend.state(self.generation, ops, None)?;
            }
            self.old.state = Some(After(Some(last)));
            return Ok(());
        }
        if let Some(encrypted) = self.backend.applied(self.generation)?
            && self.encryptor.is_old(&encrypted)
        {
            let again = again(&self.encryptor, "applied", b"", encrypted)?;
            self.backend
                .state(self.generation, Vec::new(), Some(&again))?;
        }
        for (name, encrypted) in self.backend.meta()? {
            if self.encryptor.is_old(&encrypted) {
                let again = again(&self.encryptor, "meta", name.as_bytes(), encrypted)?;
                self.backend.put_meta(&name, &again)?;
            }
        }
        self.write_log()?;
        self.flush()?;
        self.tell_old();
        tracing::info!("everything but the log is encrypted with the current key");
        Ok(())
    }

    pub(super) fn tell_old(&self) {
        let encryptor = &self.encryptor;
        encryptor
            .old_log_below
            .store(self.old.log_below, Ordering::Relaxed);
        encryptor
            .old_state
            .store(self.old.state.is_some(), Ordering::Relaxed);
    }
}

fn again(
    encryptor: &Encryptor,
    tree: &str,
    place: &[u8],
    encrypted: Vec<u8>,
) -> io::Result<Vec<u8>> {
    let opened = encryptor
        .open(tree, place, encrypted)
        .map_err(|error: EncryptionError| {
            let what = String::from_utf8_lossy(place).into_owned();
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{tree} {what}: {error}"),
            )
        })?;
    Ok(encryptor.encrypt(tree, place, &opened))
}
