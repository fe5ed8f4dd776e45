//! Reads and stores *retired* encryption keys: those that the datastore no longer uses, but that
//! older backups still need (ADR 75). Two different keys may have the same ID, for example after
//! a restore with an outdated copy of the keys.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use super::{KEY_BYTES, KeyError, RETIRED, key_bytes, make_dir, read_all, retired_path, write};

/// A set of keys, each with its ID.
pub type Keys = BTreeSet<(u32, [u8; KEY_BYTES])>;

/// Every key in the keys directory `dir`, whether it is retired or not.
///
/// # Errors
/// A key cannot be read.
pub fn all(dir: &Path) -> Result<Keys, KeyError> {
    // The active keys are read first. If the retired keys were read first, a key that a rotation
    // retires in between would be missed.
    let mut keys = Keys::from_iter(read_all(dir)?);
    let retired = dir.join(RETIRED);
    let failed = |cause| KeyError::Io(retired.clone(), cause);
    let files = match fs::read_dir(&retired) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(keys),
        files => files.map_err(failed)?,
    };
    for file in files {
        let path = file.map_err(failed)?.path();
        if let Some(id) = id_in_file_name(&path) {
            keys.insert((id, key_bytes(&path)?));
        }
    }
    Ok(keys)
}

/// Stores each of `keys` that `dir` lacks as a retired key, and returns how many were stored.
///
/// # Errors
/// A key cannot be read or written.
pub fn add(dir: &Path, keys: &Keys) -> Result<usize, KeyError> {
    let present = all(dir)?;
    let missing: Keys = keys.difference(&present).copied().collect();
    let retired = dir.join(RETIRED);
    for (id, key) in &missing {
        make_dir(&retired)?;
        write(&retired_path(dir, *id, key), key)?;
    }
    Ok(missing.len())
}

/// Parses the ID in `store-ID.key` or `store-ID-FINGERPRINT.key`.
fn id_in_file_name(path: &Path) -> Option<u32> {
    const FINGERPRINT_DIGITS: usize = 32;
    let name = path.file_name()?.to_str()?;
    let stem = name.strip_prefix("store-")?.strip_suffix(".key")?;
    match stem.split_once('-') {
        Some((id, fingerprint)) if fingerprint.len() == FINGERPRINT_DIGITS => id.parse().ok(),
        _ => stem.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::keys::{KeyRing, take_over};

    #[test]
    fn keys_with_the_same_number_do_not_overwrite_each_other() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let [a, b, c, d] = [1, 2, 3, 4].map(|byte| [byte; KEY_BYTES]);
        assert_eq!(add(dir, &[(1, a)].into()).unwrap(), 1);
        // Install two active keys, of which ID 2 is current. Then retire ID 1.
        take_over(dir, &[(1, b), (2, c)].into(), 2).unwrap();
        let create = false;
        KeyRing::open(dir, create).unwrap().retire(1).unwrap();
        let expected = Keys::from([(1, a), (1, b), (2, c), (2, d)]);
        // Only `d` is missing.
        assert_eq!(add(dir, &expected).unwrap(), 1);
        assert_eq!(add(dir, &expected).unwrap(), 0);
        assert_eq!(all(dir).unwrap(), expected);
        assert_eq!(KeyRing::open(dir, create).unwrap().bytes(), [(2, c)].into());
        // The file names are part of the format on disk, and must not change between releases.
        for name in include_str!("../../../../../tests/upgrade/formats/retired-keys.txt").lines() {
            assert!(dir.join(name).exists(), "{name}");
        }
    }
}
