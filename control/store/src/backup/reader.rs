//! Reads a backup's file one chunk at a time, and checks each chunk, the count of objects and the
//! final checksum.

use std::io::{self, Read};
use std::mem::take;
use std::path::Path;
use std::sync::Arc;

use sha2::{Digest, Sha256};

use super::{ASSOCIATED_DATA, BackupError, BackupHead, MAGIC, MAX_CHUNK};
use crate::disk::encryption::{EncryptionError, Encryptor, key_of};
use crate::disk::keys::{KeyError, KeyRing, retired};
use crate::objects::entry::Entry;
use crate::replication::level::Level;
use crate::replication::transfer::Assembly;

pub(super) struct Reader<'a> {
    from: Box<dyn Read + Send + 'a>,
    /// The checksum of all bytes read so far.
    sum: Sha256,
    encryptor: Encryptor,
    /// Decodes the decrypted chunks into objects.
    assembly: Assembly,
    chunks: u64,
    objects: u64,
}

impl<'a> Reader<'a> {
    /// Reads the header and the first chunk, which names the encryption key and the feature level
    /// (the version of the cluster's log formats).
    pub fn open(
        mut from: Box<dyn Read + Send + 'a>,
        keys: &Path,
    ) -> Result<(BackupHead, Self), BackupError> {
        let create_if_missing = false;
        let ring = KeyRing::open(keys, create_if_missing)?;
        let mut sum = Sha256::new();
        let head = read_head(&mut from, &mut sum)?;
        let first =
            read_chunk(&mut from, &mut sum)?.ok_or(BackupError::Damaged("it has no chunks"))?;
        let mut reader = Self {
            from,
            sum,
            // If no key has the chunk's ID, use the active keys, so that `push` reports the error.
            encryptor: encryptor_of(&first, keys)?.unwrap_or_else(|| Encryptor::new(ring)),
            assembly: Assembly::new(),
            chunks: 0,
            objects: 0,
        };
        reader.push(first)?;
        Ok((head, reader))
    }

    pub fn level(&self) -> Level {
        self.assembly.level()
    }

    /// Returns the objects of the next chunk, or `None` at the end of an intact file.
    pub fn next_objects(
        &mut self,
        head: &BackupHead,
    ) -> Result<Option<Vec<Arc<Entry>>>, BackupError> {
        let Some(encrypted) = read_chunk(&mut self.from, &mut self.sum)? else {
            return self.finish(head).map(|()| None);
        };
        self.push(encrypted)?;
        let objects = self.assembly.drain();
        self.objects += objects.len() as u64;
        Ok(Some(objects))
    }

    /// Decrypts a chunk and passes it to `assembly`. The chunk's number is authenticated too.
    fn push(&mut self, encrypted: Vec<u8>) -> Result<(), BackupError> {
        let frame = self
            .encryptor
            .decrypt(ASSOCIATED_DATA, &self.chunks.to_be_bytes(), encrypted)
            .map_err(|error| match error {
                EncryptionError::NoKey(id) => BackupError::Key(id),
                // The file is not in a known backup format.
                EncryptionError::Version(_) => BackupError::Foreign,
                EncryptionError::Broken => BackupError::Damaged(
                    "a chunk cannot be decrypted: it was modified, or the key is wrong",
                ),
            })?;
        self.chunks += 1;
        Ok(self.assembly.push(&frame)?)
    }

    /// Checks the checksum at the end of the file, and that the objects match the header.
    fn finish(&mut self, head: &BackupHead) -> Result<(), BackupError> {
        let mut found = [0; 32];
        // The checksum does not cover itself, so its bytes go into a throwaway hasher.
        read_and_hash(&mut self.from, &mut found, &mut Sha256::new())?;
        if self.sum.finalize_reset().as_slice() != found {
            return Err(BackupError::Damaged("its checksum does not match"));
        }
        // This fails if objects are missing. The resulting state is needed only for its revision.
        let image = take(&mut self.assembly).finish()?;
        let revision = image.0.revision();
        if (self.objects, revision.0) != (head.objects, head.revision) {
            return Err(BackupError::Damaged(
                "its header does not match its content",
            ));
        }
        Ok(())
    }
}

/// Reads the next encrypted chunk. Returns `None` at the end mark, which is a length of zero.
fn read_chunk(from: &mut impl Read, sum: &mut Sha256) -> Result<Option<Vec<u8>>, BackupError> {
    let mut encrypted = vec![0; read_length(from, sum)? as usize];
    read_and_hash(from, &mut encrypted, sum)?;
    Ok((!encrypted.is_empty()).then_some(encrypted))
}

pub(super) fn read_head(from: &mut impl Read, sum: &mut Sha256) -> Result<BackupHead, BackupError> {
    let mut magic = [0; 8];
    read_and_hash(from, &mut magic, sum)?;
    if &magic != MAGIC {
        return Err(BackupError::Foreign);
    }
    let length = read_length(from, sum)?;
    let mut text = vec![0; length as usize];
    read_and_hash(from, &mut text, sum)?;
    serde_json::from_slice(&text).map_err(|_| BackupError::Foreign)
}

fn read_length(from: &mut impl Read, sum: &mut Sha256) -> Result<u32, BackupError> {
    let mut length = [0; 4];
    read_and_hash(from, &mut length, sum)?;
    match u32::from_be_bytes(length) {
        length if length > MAX_CHUNK => Err(BackupError::Damaged("a chunk is too long")),
        length => Ok(length),
    }
}

fn read_and_hash(
    from: &mut impl Read,
    into: &mut [u8],
    sum: &mut Sha256,
) -> Result<(), BackupError> {
    from.read_exact(into).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => BackupError::Damaged("it is truncated"),
        _ => BackupError::Io(error),
    })?;
    sum.update(&*into);
    Ok(())
}

/// Returns an encryptor for the key whose ID the first `chunk` names, if the directory `keys` has
/// it. Retired keys count too: the datastore no longer uses them, but old backups do. After a
/// restore, two keys may have the same ID, so a key that decrypts the chunk is preferred.
fn encryptor_of(chunk: &[u8], keys: &Path) -> Result<Option<Encryptor>, KeyError> {
    let decrypts = |encryptor: &Encryptor| {
        encryptor
            .decrypt(ASSOCIATED_DATA, &0_u64.to_be_bytes(), chunk.to_vec())
            .is_ok()
    };
    Ok(retired::all(keys)?
        .into_iter()
        .filter(|(id, _)| Some(*id) == key_of(chunk))
        .map(|(id, key)| Encryptor::new(KeyRing::of(id, key)))
        // `true` is greater than `false`.
        .max_by_key(decrypts))
}
