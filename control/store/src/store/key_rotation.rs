//! One replica's part in rotating the encryption key. The server's code, outside this crate,
//! coordinates the rotation across the cluster.
//!
//! The *key ring* is the set of keys that a replica can decrypt with. Its *current* key encrypts
//! new records. A *retired* key has been removed from the ring, and is kept only because backups
//! may need it.

use std::collections::BTreeMap;

use super::Store;
use crate::disk::encryption::EncryptionStatus;
use crate::disk::io::Job;
use crate::disk::keys::{KEY_BYTES, KeyError};

impl Store {
    /// Returns this replica's key IDs, and the progress of its re-encryption.
    pub fn encryption_status(&self) -> EncryptionStatus {
        self.inner.encryptor.status()
    }

    /// Returns all keys by ID, and the ID of the current key. The keys may be sent only to other
    /// servers of the cluster.
    pub fn keys(&self) -> (BTreeMap<u32, [u8; KEY_BYTES]>, u32) {
        self.inner.encryptor.keys()
    }

    /// Where the keys are stored, including the retired ones.
    pub fn keys_dir(&self) -> &std::path::Path {
        &self.inner.config.keys_dir
    }

    /// Returns an ID that no key of this replica has or had.
    ///
    /// # Errors
    /// The key ring cannot be read.
    pub fn unused_key(&self) -> Result<u32, KeyError> {
        self.inner.encryptor.unused()
    }

    /// Adds a key to the ring without using it yet. Blocks until the key is on disk.
    ///
    /// # Errors
    /// A different key has this ID, or the key ring cannot be written.
    pub fn hold_key(&self, id: u32, key: [u8; KEY_BYTES]) -> Result<(), KeyError> {
        self.inner.encryptor.hold(id, key)
    }

    /// Encrypts with key `id` from now on. Existing records are re-encrypted in the background.
    ///
    /// # Errors
    /// The ring lacks the key, or the ring or the disk cannot be written.
    pub async fn use_key(&self, id: u32) -> Result<(), KeyError> {
        let chosen = self
            .inner
            .io
            .send_and_wait(|reply| Job::ChooseKey { id, reply });
        let failed = |cause| KeyError::Io(self.inner.config.dir.clone(), cause);
        chosen.await.map_err(failed)?
    }

    /// Retires a key, which is possible only while [`EncryptionStatus::is_reencrypting`] is false.
    ///
    /// # Errors
    /// The key is the current one, records may still need it, or the key ring cannot be written.
    pub fn retire_key(&self, id: u32) -> Result<(), KeyError> {
        if self.encryption_status().is_reencrypting() {
            return Err(KeyError::InUse(id));
        }
        self.inner.encryptor.retire(id)
    }
}
