//! One replica's part in rotating the encryption key. The server coordinates the cluster.

use std::collections::BTreeMap;

use super::Store;
use crate::disk::encryption::EncryptionStatus;
use crate::disk::io::Job;
use crate::keys::{KEY, KeyError};

impl Store {
    /// What this replica encrypts its records with.
    pub fn encryption_status(&self) -> EncryptionStatus {
        self.inner.encryptor.status()
    }

    /// The whole key ring, and the number of the key in use: for other servers of the cluster only.
    pub fn keys(&self) -> (BTreeMap<u32, [u8; KEY]>, u32) {
        self.inner.encryptor.keys()
    }

    /// Where the keys are stored, including the retired ones.
    pub fn keys_dir(&self) -> &std::path::Path {
        &self.inner.config.keys_dir
    }

    /// A number that no key of this replica has or had.
    ///
    /// # Errors
    /// A key ring that cannot be read.
    pub fn unused_key(&self) -> Result<u32, KeyError> {
        self.inner.encryptor.unused()
    }

    /// Takes a key in, without using it. Blocks for as long as writing it takes.
    ///
    /// # Errors
    /// Another key of this number; a key ring that cannot be written.
    pub fn hold_key(&self, id: u32, key: [u8; KEY]) -> Result<(), KeyError> {
        self.inner.encryptor.hold(id, key)
    }

    /// Encrypts with key `id` from now on; what older keys encrypted is encrypted again in the background.
    ///
    /// # Errors
    /// A key that is not held; a key ring or a disk that cannot be written.
    pub async fn use_key(&self, id: u32) -> Result<(), KeyError> {
        let chosen = self.inner.io.ask(|reply| Job::ChooseKey { id, reply });
        let failed = |cause| KeyError::Io(self.inner.config.dir.clone(), cause);
        chosen.await.map_err(failed)?
    }

    /// Puts a key aside. Only when [`EncryptionStatus::is_reencrypting`] is false.
    ///
    /// # Errors
    /// The key in use; one that records may need; a key ring that cannot be written.
    pub fn retire_key(&self, id: u32) -> Result<(), KeyError> {
        if self.encryption_status().is_reencrypting() {
            return Err(KeyError::Unknown(id));
        }
        self.inner.encryptor.retire(id)
    }
}
