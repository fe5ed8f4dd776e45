//! Decrypts and decodes the records of the database's `meta` tree when a store is opened.

use std::io;
use std::path::Path;

use super::{DATABASE, OpenError, damaged, from_disk};
use crate::disk::backend::Backend;
use crate::disk::encryption::{EncryptionError, Encryptor, key_of};
use crate::disk::io::reencrypt::OldRecords;
use crate::disk::keys::{KeyError, key_path};
use crate::disk::record::{self, Identity, MetaRecords, RecordError, Redo, names};
use crate::raft::{LogId, Vote};
use crate::store::config::StoreConfig;

/// The contents of the `meta` tree. A new database has none of these records.
pub(super) struct Meta {
    pub vote: Option<Vote>,
    /// The last Raft log entry that is known to be committed.
    pub committed: Option<LogId>,
    /// The last entry that was purged from the Raft log.
    pub purged: Option<LogId>,
    /// Numbers the current set of stored objects. Each installed snapshot starts a new generation.
    pub generation: u64,
    /// The cluster and the Raft node that the data directory belongs to.
    pub identity: Option<Identity>,
    records: MetaRecords,
}

impl Meta {
    /// Reads all records. Notes in `old_records` whether any of them is encrypted with an older
    /// key.
    pub fn load(
        backend: &mut dyn Backend,
        encryptor: &Encryptor,
        config: &StoreConfig,
        old_records: &mut OldRecords,
    ) -> Result<Meta, OpenError> {
        let file = config.dir.join(DATABASE);
        let mut records = MetaRecords::new();
        let stored = backend.meta().map_err(|cause| from_disk(&file, cause))?;
        if let Some(id) = wrong_key(&stored, encryptor) {
            return Err(KeyError::Wrong(key_path(&config.keys_dir, id), id).into());
        }
        for (name, encrypted) in stored {
            old_records.reencrypt_if(encryptor.is_old(&encrypted));
            let record = encryptor
                .decrypt("meta", name.as_bytes(), encrypted)
                .map_err(|error| decryption_error(&file, config, &name, error))?;
            records.insert(name, record);
        }
        Ok(Meta {
            vote: decode(&records, names::VOTE, record::read_vote, &file)?,
            committed: decode(&records, names::COMMITTED, record::read_log_id, &file)?,
            purged: decode(&records, names::PURGED, record::read_log_id, &file)?,
            generation: decode(&records, names::GENERATION, record::read_number, &file)?
                .unwrap_or(0),
            identity: decode(&records, names::IDENTITY, record::read_identity, &file)?,
            records,
        })
    }

    /// Returns the redo record, if it belongs to the current generation of objects. That record
    /// tells recovery how to replay the log after an interrupted write of objects.
    pub fn redo(&self, file: &Path) -> Result<Option<Redo>, OpenError> {
        let redo = decode(&self.records, names::REDO, record::read_redo, file)?;
        Ok(redo.filter(|redo| redo.generation == self.generation))
    }
}

/// Returns the ID of a key that decrypts none of its records, if it has several. Damage to the
/// database would hardly hit all of them, and leave its structure intact.
fn wrong_key(stored: &MetaRecords, encryptor: &Encryptor) -> Option<u32> {
    let mut ids = stored.values().filter_map(|encrypted| key_of(encrypted));
    ids.find(|id| {
        let own = stored
            .iter()
            .filter(|(_, encrypted)| key_of(encrypted) == Some(*id));
        own.clone().count() > 1
            && own.clone().all(|(name, encrypted)| {
                let decrypted = encryptor.decrypt("meta", name.as_bytes(), encrypted.clone());
                decrypted == Err(EncryptionError::Broken)
            })
    })
}

/// Decodes the record `name`, if it exists. An error names `file` as the record's source.
fn decode<T>(
    records: &MetaRecords,
    name: &str,
    read: fn(&[u8]) -> Result<T, RecordError>,
    file: &Path,
) -> Result<Option<T>, OpenError> {
    let decoded = records.get(name).map(|record| read(record)).transpose();
    decoded.map_err(|error| from_disk(file, io::Error::new(error.kind(), error.to_string())))
}

fn decryption_error(
    file: &Path,
    config: &StoreConfig,
    name: &str,
    error: EncryptionError,
) -> OpenError {
    match error {
        EncryptionError::NoKey(_) => OpenError::Config(format!(
            "{}: {error}. Restore the keys in {}",
            file.display(),
            config.keys_dir.display()
        )),
        _ => damaged(
            file,
            format!(
                "its record {name}: {error} (or the keys in {} are not the ones it was encrypted with)",
                config.keys_dir.display()
            ),
        ),
    }
}
