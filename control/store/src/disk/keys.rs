//! The key ring for encryption at rest. It has a directory of its own, and is never part of the
//! data directory or of a backup. A *record* is anything that the store encrypts on disk.
//!
//! ```text
//! store-2.key            one file per key, readable only by its owner
//! current                the ID of the key that encrypts new records
//! retired/store-1.key    a key that no record of this server needs
//! ```
//!
//! A key is written atomically, and is never overwritten or deleted, because a backup may still need a retired key. The
//! servers agree on the cluster's current key outside this module.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use caravel_cipher::Cipher;
use rand::Rng;
use sha2::{Digest, Sha256};

use crate::disk::durable;

pub mod retired;

/// The length of a key in bytes.
pub const KEY_BYTES: usize = 32;
/// The file that names the key for new records. If it is missing, the highest ID is current.
const CURRENT: &str = "current";
/// The subdirectory of the keys that only backups may need.
const RETIRED: &str = "retired";

/// Why the key ring cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("{path}: {cause}", path = .0.display(), cause = .1)]
    Io(PathBuf, io::Error),
    #[error("no encryption keys in {path}, but the data is encrypted. Restore that directory from a backup or another server", path = .0.display())]
    Missing(PathBuf),
    #[error("{path}: {1}", path = .0.display())]
    Bad(PathBuf, &'static str),
    #[error("{path} is damaged, missing or replaced: it is not encryption key {1}, with which the data is encrypted. Restore that file from a backup of the keys or from another server", path = .0.display())]
    Wrong(PathBuf, u32),
    #[error("the key ring has no key {0}")]
    Unknown(u32),
    #[error("the key ring has a different key {0}")]
    Other(u32),
    #[error("key {0} cannot be retired yet, because records may still need it")]
    InUse(u32),
}

struct LoadedKey {
    bytes: [u8; KEY_BYTES],
    cipher: Cipher,
}

impl LoadedKey {
    fn new(bytes: [u8; KEY_BYTES]) -> Self {
        LoadedKey {
            bytes,
            cipher: Cipher::new(bytes),
        }
    }
}

/// A server's encryption keys by ID. New records are encrypted with the current key. Older
/// records may need any of the keys.
pub struct KeyRing {
    keys: BTreeMap<u32, LoadedKey>,
    current: u32,
    /// The keys directory, or `None` for a ring that exists only in memory.
    dir: Option<PathBuf>,
}

impl KeyRing {
    /// A ring of one random key that is never stored.
    pub fn ephemeral() -> Self {
        Self::of(1, random())
    }

    /// A ring of one known key, for tests and simulations.
    pub fn fixed() -> Self {
        Self::of(1, [9; KEY_BYTES])
    }

    pub(crate) fn of(id: u32, key: [u8; KEY_BYTES]) -> Self {
        KeyRing {
            keys: BTreeMap::from([(id, LoadedKey::new(key))]),
            current: id,
            dir: None,
        }
    }

    /// Loads the keys in `dir`. If there are none and `create` is set, generates the first key.
    pub fn open(dir: &Path, create: bool) -> Result<Self, KeyError> {
        let mut keys = read_all(dir)?;
        if keys.is_empty() {
            if !create {
                return Err(KeyError::Missing(dir.to_owned()));
            }
            let key = random();
            write_key(dir, 1, &key)?;
            keys.insert(1, key);
        } else if create {
            // The process that created the key may have been killed before it synced the directory.
            drop(sync_dir(dir));
        }
        let current = read_current(dir, &keys)?;
        let keys = keys.into_iter().map(|(id, key)| (id, LoadedKey::new(key)));
        Ok(KeyRing {
            keys: keys.collect(),
            current,
            dir: Some(dir.to_owned()),
        })
    }

    pub fn current(&self) -> u32 {
        self.current
    }

    pub(crate) fn cipher(&self, id: u32) -> Option<&Cipher> {
        self.keys.get(&id).map(|loaded| &loaded.cipher)
    }

    /// Returns the raw keys, to be sent to another server.
    pub fn bytes(&self) -> BTreeMap<u32, [u8; KEY_BYTES]> {
        let keys = self.keys.iter();
        keys.map(|(id, loaded)| (*id, loaded.bytes)).collect()
    }

    /// Adds a key and stores it durably. The current key does not change.
    pub fn add(&mut self, id: u32, key: [u8; KEY_BYTES]) -> Result<(), KeyError> {
        if let Some(loaded) = self.keys.get(&id) {
            return match loaded.bytes == key {
                true => Ok(()),
                false => Err(KeyError::Other(id)),
            };
        }
        if let Some(dir) = &self.dir {
            // Write the file `current` first. If it were missing, a restart would make the key with
            // the highest ID current, which may be the new key.
            write_current(dir, self.current)?;
            write_key(dir, id, &key)?;
        }
        self.keys.insert(id, LoadedKey::new(key));
        Ok(())
    }

    /// Encrypts new records with key `id`, also after a restart.
    pub fn choose(&mut self, id: u32) -> Result<(), KeyError> {
        if !self.keys.contains_key(&id) {
            return Err(KeyError::Unknown(id));
        }
        if let Some(dir) = &self.dir {
            write_current(dir, id)?;
        }
        self.current = id;
        Ok(())
    }

    /// Moves a key that no record needs to `retired/`.
    pub fn retire(&mut self, id: u32) -> Result<(), KeyError> {
        if id == self.current {
            return Err(KeyError::InUse(id));
        }
        if !self.keys.contains_key(&id) {
            return Err(KeyError::Unknown(id));
        }
        if let Some(dir) = &self.dir {
            let (from, retired_dir) = (key_path(dir, id), dir.join(RETIRED));
            let to = retired_path(dir, id, &self.keys[&id].bytes);
            make_dir(&retired_dir)?;
            caravel_host::files::rename(&from, &to).map_err(|cause| KeyError::Io(from, cause))?;
            sync_dir(&retired_dir)?;
            sync_dir(dir)?;
        }
        self.keys.remove(&id);
        Ok(())
    }

    /// Returns an ID that no key of this ring has, including the retired ones.
    pub fn unused(&self) -> Result<u32, KeyError> {
        let retired = match &self.dir {
            Some(dir) => read_all(&dir.join(RETIRED))?,
            None => BTreeMap::new(),
        };
        let highest = self.keys.keys().chain(retired.keys()).max();
        Ok(1 + highest.copied().unwrap_or(0))
    }
}

/// Generates a key.
#[must_use]
pub fn random() -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    caravel_host::random::rng().fill_bytes(&mut key);
    key
}

/// Returns a hash that distinguishes keys with the same ID without revealing them.
#[must_use]
pub fn fingerprint(key: &[u8; KEY_BYTES]) -> String {
    let mut sum = Sha256::new();
    sum.update(b"caravel key fingerprint\0");
    sum.update(key);
    let digest = sum.finalize();
    digest[..16].iter().map(|b| format!("{b:02x}")).collect()
}

/// Stores the cluster's keys on a joining server, with the ID of the current key. If a key's file
/// already exists, it is kept, and must hold the same key.
///
/// # Errors
/// The directory cannot be written, or it has a different key with the same ID.
pub fn take_over(
    dir: &Path,
    keys: &BTreeMap<u32, [u8; KEY_BYTES]>,
    current: u32,
) -> Result<(), KeyError> {
    for (id, key) in keys {
        let path = key_path(dir, *id);
        if !path.exists() {
            write_key(dir, *id, key)?;
        } else if key_bytes(&path)? != *key {
            return Err(KeyError::Bad(
                path,
                "this is another cluster's key. Move it away first",
            ));
        }
    }
    if keys.contains_key(&current) {
        write_current(dir, current)?;
    }
    Ok(())
}

fn read_all(dir: &Path) -> Result<BTreeMap<u32, [u8; KEY_BYTES]>, KeyError> {
    let fail = |cause| KeyError::Io(dir.to_owned(), cause);
    let mut keys = BTreeMap::new();
    match fs::read_dir(dir) {
        Ok(files) => {
            for file in files {
                let path = file.map_err(fail)?.path();
                if let Some(id) = key_id(&path) {
                    keys.insert(id, key_bytes(&path)?);
                }
            }
            Ok(keys)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(keys),
        Err(error) => Err(fail(error)),
    }
}

fn read_current(dir: &Path, keys: &BTreeMap<u32, [u8; KEY_BYTES]>) -> Result<u32, KeyError> {
    let path = dir.join(CURRENT);
    match fs::read_to_string(&path) {
        Ok(text) => {
            let id = text.trim().parse().ok();
            id.filter(|id| keys.contains_key(id)).ok_or(KeyError::Bad(
                path,
                "it names a missing key. Restore the keys from a backup",
            ))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Ok(keys.keys().copied().max().unwrap_or(1))
        }
        Err(error) => Err(KeyError::Io(path, error)),
    }
}

pub(crate) fn key_path(dir: &Path, id: u32) -> PathBuf {
    dir.join(format!("store-{id}.key"))
}

/// Returns the path in `retired/` for a key. If a different key has the same ID, the name includes
/// the fingerprint, so that no key is ever overwritten.
fn retired_path(dir: &Path, id: u32, key: &[u8; KEY_BYTES]) -> PathBuf {
    let plain = key_path(&dir.join(RETIRED), id);
    let is_other = |path: &Path| path.exists() && key_bytes(path).ok().as_ref() != Some(key);
    if is_other(&key_path(dir, id)) || is_other(&plain) {
        return plain.with_file_name(format!("store-{id}-{}.key", fingerprint(key)));
    }
    plain
}

fn key_id(path: &Path) -> Option<u32> {
    path.file_name()?
        .to_str()?
        .strip_prefix("store-")?
        .strip_suffix(".key")?
        .parse()
        .ok()
}

fn key_bytes(path: &Path) -> Result<[u8; KEY_BYTES], KeyError> {
    let fail = |cause| KeyError::Io(path.to_owned(), cause);
    if fs::metadata(path).map_err(fail)?.permissions().mode() & 0o077 != 0 {
        return Err(KeyError::Bad(
            path.to_owned(),
            "other users can read this key. Make it readable by its owner only (chmod 600)",
        ));
    }
    fs::read(path).map_err(fail)?.try_into().map_err(|_| {
        KeyError::Bad(
            path.to_owned(),
            "a key must be 32 bytes long. Restore this file",
        )
    })
}

fn write_key(dir: &Path, id: u32, key: &[u8; KEY_BYTES]) -> Result<(), KeyError> {
    make_dir(dir)?;
    write(&key_path(dir, id), key)
}

fn write_current(dir: &Path, id: u32) -> Result<(), KeyError> {
    write(&dir.join(CURRENT), format!("{id}\n").as_bytes())
}

fn make_dir(dir: &Path) -> Result<(), KeyError> {
    durable::make_dir(dir).map_err(|cause| KeyError::Io(dir.to_owned(), cause))
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), KeyError> {
    caravel_host::files::replace(path, bytes, 0o600)
        .map_err(|cause| KeyError::Io(path.to_owned(), cause))
}

fn sync_dir(dir: &Path) -> Result<(), KeyError> {
    fs::File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|cause| KeyError::Io(dir.to_owned(), cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_key_is_created_once_and_only_its_owner_can_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let keys = dir.path().join("keys");
        assert!(matches!(
            KeyRing::open(&keys, false),
            Err(KeyError::Missing(_))
        ));
        let first = KeyRing::open(&keys, true).unwrap();
        let second = KeyRing::open(&keys, false).unwrap();
        assert_eq!(first.bytes(), second.bytes());
        let file = keys.join("store-1.key");
        assert_eq!(
            fs::metadata(&file).unwrap().permissions().mode() & 0o777,
            0o600
        );
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(KeyRing::open(&keys, true), Err(KeyError::Bad(..))));
    }

    #[test]
    fn a_new_key_is_added_and_made_current_and_the_old_one_is_retired() {
        let dir = tempfile::tempdir().unwrap();
        let keys = dir.path().join("keys");
        let reopen = || KeyRing::open(&keys, false).unwrap();
        let mut ring = KeyRing::open(&keys, true).unwrap();
        let old = ring.bytes()[&1];
        let id = ring.unused().unwrap();
        let key = random();
        ring.add(id, key).unwrap();
        ring.add(id, key).unwrap();
        assert!(matches!(ring.add(id, random()), Err(KeyError::Other(2))));
        assert_eq!((reopen().current(), reopen().bytes().len()), (1, 2));
        assert!(ring.choose(3).is_err());
        ring.choose(id).unwrap();
        assert_eq!(reopen().current(), 2);
        assert!(ring.retire(2).is_err());
        ring.retire(1).unwrap();
        assert_eq!(reopen().bytes(), BTreeMap::from([(2, key)]));
        assert_eq!(ring.unused().unwrap(), 3);
        // `retired::all` returns the keys in use as well as the retired keys.
        assert_eq!(retired::all(&keys).unwrap(), [(1, old), (2, key)].into());
    }

    #[test]
    fn a_joining_server_adopts_the_keys_of_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let received = BTreeMap::from([(1, [1; KEY_BYTES]), (2, [2; KEY_BYTES])]);
        take_over(dir.path(), &received, 1).unwrap();
        assert_eq!(KeyRing::open(dir.path(), false).unwrap().current(), 1);
        take_over(dir.path(), &received, 1).unwrap();
        let other = BTreeMap::from([(2, [3; KEY_BYTES])]);
        assert!(take_over(dir.path(), &other, 2).is_err());
        // A release without key rotation sends 0 as the current key, and the highest ID is then
        // used.
        let old_release_dir = tempfile::tempdir().unwrap();
        take_over(old_release_dir.path(), &received, 0).unwrap();
        assert_eq!(
            KeyRing::open(old_release_dir.path(), false)
                .unwrap()
                .current(),
            2
        );
        fs::remove_file(dir.path().join("store-1.key")).unwrap();
        assert!(KeyRing::open(dir.path(), false).is_err());
    }

    #[test]
    fn a_fingerprint_tells_keys_apart() {
        assert_eq!(fingerprint(&[1; KEY_BYTES]), fingerprint(&[1; KEY_BYTES]));
        assert_ne!(fingerprint(&[1; KEY_BYTES]), fingerprint(&[2; KEY_BYTES]));
        assert_eq!(fingerprint(&[1; KEY_BYTES]).len(), 32);
    }
}
