//! Encryption at rest: the envelope around every durable record.
//!
//! Each record carries the ID of its encryption key. The record's location (a tree of the database,
//! and a row in that tree) is authenticated as associated data, so that no record can be put in
//! another's place. The cipher is XChaCha20-Poly1305, whose nonces are long enough to be chosen at
//! random. The key for new records may change at any time, and every key in the key ring can still
//! decrypt its records.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use caravel_cipher::{NONCE, TAG};
use parking_lot::RwLock;
use rand::Rng;

pub(crate) use crate::disk::keys::KeyRing;
use crate::disk::keys::{KEY_BYTES, KeyError};

/// The version of the envelope, whose layout is: version, key ID, nonce, ciphertext, tag.
const VERSION: u8 = 1;
const HEADER: usize = 1 + 4 + NONCE;

/// Why a record cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncryptionError {
    #[error("the record is encrypted in a format this version does not know ({0})")]
    Version(u8),
    #[error("the record is encrypted with key {0}, which the key ring does not have")]
    NoKey(u32),
    #[error("the record cannot be decrypted")]
    Broken,
}

/// A replica's encryption keys, and the progress of its re-encryption.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncryptionStatus {
    /// The ID of the key that encrypts new records.
    pub key: u32,
    /// The IDs of all keys in the key ring.
    pub holds: Vec<u32>,
    /// Log records below this index may be encrypted with an older key. 0 if there are none.
    pub old_log_below: u64,
    /// Whether records outside the log may be encrypted with an older key.
    pub old_state: bool,
}

impl EncryptionStatus {
    /// Whether any record may still be encrypted with an older key.
    #[must_use]
    pub fn is_reencrypting(&self) -> bool {
        self.old_state || self.old_log_below > 0
    }
}

/// Encrypts and decrypts records.
pub(crate) struct Encryptor {
    ring: RwLock<KeyRing>,
    /// A nonce is this random prefix and a counter, so it is unique without new randomness for each record.
    prefix: [u8; 16],
    counter: AtomicU64,
    /// See [`EncryptionStatus::old_log_below`]. The thread that writes to disk sets it.
    pub old_log_below: AtomicU64,
    /// See [`EncryptionStatus::old_state`]. The thread that writes to disk sets it.
    pub old_state: std::sync::atomic::AtomicBool,
}

impl Encryptor {
    pub fn new(ring: KeyRing) -> Self {
        let mut prefix = [0; 16];
        caravel_host::random::rng().fill_bytes(&mut prefix);
        Encryptor {
            ring: RwLock::new(ring),
            prefix,
            counter: AtomicU64::new(0),
            old_log_below: AtomicU64::new(0),
            old_state: false.into(),
        }
    }

    pub fn status(&self) -> EncryptionStatus {
        let ring = self.ring.read();
        EncryptionStatus {
            key: ring.current(),
            holds: ring.bytes().into_keys().collect(),
            old_log_below: self.old_log_below.load(Ordering::Relaxed),
            old_state: self.old_state.load(Ordering::Relaxed),
        }
    }

    /// Returns all keys, and the ID of the current one.
    pub fn keys(&self) -> (BTreeMap<u32, [u8; KEY_BYTES]>, u32) {
        let ring = self.ring.read();
        (ring.bytes(), ring.current())
    }

    /// Adds a key to the ring without making it the current one.
    pub fn hold(&self, id: u32, key: [u8; KEY_BYTES]) -> Result<(), KeyError> {
        self.ring.write().add(id, key)
    }

    /// Encrypts new records with key `id`. Only the disk thread calls this.
    pub fn choose(&self, id: u32) -> Result<(), KeyError> {
        self.ring.write().choose(id)
    }

    /// Takes a key that no record needs out of the ring.
    pub fn retire(&self, id: u32) -> Result<(), KeyError> {
        self.ring.write().retire(id)
    }

    /// Returns an ID that no key has or had.
    pub fn unused(&self) -> Result<u32, KeyError> {
        self.ring.read().unused()
    }

    /// Whether a record is encrypted with a key other than the current one.
    pub fn is_old(&self, encrypted: &[u8]) -> bool {
        key_of(encrypted).is_some_and(|id| id != self.ring.read().current())
    }

    /// Encrypts `plain`, and binds it to its location: `row` in `tree`.
    pub fn encrypt(&self, tree: &str, row: &[u8], plain: &[u8]) -> Vec<u8> {
        let ring = self.ring.read();
        let mut nonce = [0; NONCE];
        nonce[..16].copy_from_slice(&self.prefix);
        nonce[16..].copy_from_slice(&self.counter.fetch_add(1, Ordering::Relaxed).to_be_bytes());
        let mut encrypted = Vec::with_capacity(HEADER + plain.len() + TAG);
        encrypted.push(VERSION);
        encrypted.extend_from_slice(&ring.current().to_be_bytes());
        encrypted.extend_from_slice(&nonce);
        encrypted.extend_from_slice(plain);
        let cipher = ring
            .cipher(ring.current())
            .expect("a ring always holds its current key");
        let tag = cipher.encrypt(
            &nonce,
            &associated_data(tree, row),
            &mut encrypted[HEADER..],
        );
        encrypted.extend_from_slice(&tag);
        encrypted
    }

    /// Decrypts a record that was encrypted for `row` in `tree`.
    pub fn decrypt(
        &self,
        tree: &str,
        row: &[u8],
        mut encrypted: Vec<u8>,
    ) -> Result<Vec<u8>, EncryptionError> {
        match encrypted.first() {
            Some(&VERSION) if encrypted.len() >= HEADER + TAG => {}
            Some(&VERSION) | None => return Err(EncryptionError::Broken),
            Some(&other) => return Err(EncryptionError::Version(other)),
        }
        let id = key_of(&encrypted).ok_or(EncryptionError::Broken)?;
        // The cipher decrypts in place, and takes the nonce, the ciphertext and the tag together.
        let nonce_start = HEADER - NONCE;
        self.ring
            .read()
            .cipher(id)
            .ok_or(EncryptionError::NoKey(id))?
            .decrypt(&associated_data(tree, row), &mut encrypted[nonce_start..])
            .ok_or(EncryptionError::Broken)?;
        encrypted.truncate(encrypted.len() - TAG);
        encrypted.drain(..HEADER);
        Ok(encrypted)
    }
}

/// Returns the ID of the key that a record is encrypted with.
pub(crate) fn key_of(encrypted: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(*encrypted.get(1..)?.first_chunk()?))
}

fn associated_data(tree: &str, row: &[u8]) -> Vec<u8> {
    [tree.as_bytes(), b"\0", row].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_decrypts_only_unmodified_and_at_its_location() {
        let encryptor = Encryptor::new(KeyRing::ephemeral());
        let encrypted = encryptor.encrypt("state", b"k", b"hello");
        assert_eq!(
            encryptor.decrypt("state", b"k", encrypted.clone()).unwrap(),
            b"hello"
        );
        assert_eq!(
            encryptor.decrypt("state", b"other", encrypted.clone()),
            Err(EncryptionError::Broken)
        );
        assert_eq!(
            encryptor.decrypt("log", b"k", encrypted.clone()),
            Err(EncryptionError::Broken)
        );
        for at in 0..encrypted.len() {
            let mut flipped = encrypted.clone();
            flipped[at] ^= 1;
            assert!(
                encryptor.decrypt("state", b"k", flipped).is_err(),
                "byte {at}"
            );
        }
        for length in 0..encrypted.len() {
            assert!(
                encryptor
                    .decrypt("state", b"k", encrypted[..length].to_vec())
                    .is_err()
            );
        }
        assert!(
            Encryptor::new(KeyRing::ephemeral())
                .decrypt("state", b"k", encrypted)
                .is_err()
        );
    }

    #[test]
    fn an_old_key_decrypts_until_it_is_retired() {
        let encryptor = Encryptor::new(KeyRing::ephemeral());
        let old = encryptor.encrypt("t", b"k", b"x");
        encryptor.hold(2, [7; KEY_BYTES]).unwrap();
        assert!(!encryptor.is_old(&old));
        encryptor.choose(2).unwrap();
        assert!(encryptor.is_old(&old));
        assert_eq!(encryptor.decrypt("t", b"k", old.clone()).unwrap(), b"x");
        let new = encryptor.encrypt("t", b"k", b"x");
        assert!(!encryptor.is_old(&new));
        encryptor.retire(1).unwrap();
        assert_eq!(
            encryptor.decrypt("t", b"k", old),
            Err(EncryptionError::NoKey(1))
        );
        assert_eq!(encryptor.decrypt("t", b"k", new).unwrap(), b"x");
    }
}
