//! Stores a node's offline cache, the copy of the API objects that its pods need while no API
//! server is reachable. The cache is one file, which is encrypted with XChaCha20-Poly1305 and
//! replaced atomically. Its format is in `docs/adr/055-*`. All functions block.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};

use caravel_cipher::{Cipher, NONCE};
use caravel_client::fence::Cluster;
use caravel_host::files;
use serde::{Deserialize, Serialize};

use crate::snapshot::Snapshot;

/// The cache's file name in the node's data directory.
pub const FILE: &str = "offline-cache";
/// The path of the encryption key. The key is stored outside the data directory, so that the cache
/// in a copy of that directory cannot be decrypted.
pub const KEY_FILE: &str = "/etc/caravel/offline-cache.key";

/// The file's first line, which is also the cipher's associated data.
const HEADER: &[u8] = b"caravel-offline-cache 1\n";
const MAX_BYTES: usize = 128 << 20;
/// The bytes available for the cached objects. The rest is reserved for the [`Owner`].
pub(crate) const CAPACITY: usize = MAX_BYTES - 1024;

/// The node and the cluster that a cache belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub node: String,
    pub cluster: Cluster,
}

#[derive(Serialize, Deserialize)]
struct Content<O, S> {
    owner: O,
    sections: S,
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("it cannot be read: {0}")]
    Read(io::Error),
    #[error("its key {} cannot be read: {}", .0.display(), .1)]
    Key(PathBuf, io::Error),
    #[error("it is damaged, or in the format of a later release")]
    Format,
    #[error("it is damaged, or was encrypted with another key")]
    Decrypt,
    #[error("it belongs to node {}, in generation {} of cluster {}", .0.node, .0.cluster.generation, .0.cluster.id)]
    Foreign(Owner),
}

#[derive(Clone, Debug)]
pub struct CacheFile {
    pub path: PathBuf,
    pub key: PathBuf,
}

impl CacheFile {
    /// Loads the cache, or returns `None` if there is no file. `owner` is `None` if the node does
    /// not know its cluster, in which case any file is rejected as foreign.
    pub fn load(&self, owner: Option<&Owner>) -> Result<Option<Snapshot>, LoadError> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.map_err(LoadError::Read)?,
        };
        let mut bytes = Vec::new();
        let read = file.take(2 * MAX_BYTES as u64).read_to_end(&mut bytes);
        read.map_err(LoadError::Read)?;
        if !bytes.starts_with(HEADER) || bytes.len() < HEADER.len() + NONCE {
            return Err(LoadError::Format);
        }
        let cipher = self.cipher();
        let cipher = cipher.map_err(|error| LoadError::Key(self.key.clone(), error))?;
        let json = cipher.decrypt(HEADER, &mut bytes[HEADER.len()..]);
        let json = json.ok_or(LoadError::Decrypt)?;
        let content: Content<Owner, Snapshot> =
            serde_json::from_slice(json).map_err(|_| LoadError::Format)?;
        if Some(&content.owner) != owner {
            return Err(LoadError::Foreign(content.owner));
        }
        Ok(Some(content.sections))
    }

    /// Writes the cache. If that fails, the old file is removed, because an outdated cache could
    /// start a pod without its NetworkPolicy.
    pub(crate) fn save(&self, owner: &Owner, sections: &Snapshot) -> io::Result<()> {
        let result = self.try_save(owner, sections);
        if result.is_err() {
            drop(remove(&self.path));
        }
        result
    }

    fn try_save(&self, owner: &Owner, sections: &Snapshot) -> io::Result<()> {
        let mut json = serde_json::to_vec(&Content { owner, sections })?;
        if json.len() > MAX_BYTES {
            let message = format!("it would exceed {} MiB", MAX_BYTES >> 20);
            return Err(io::Error::other(message));
        }
        let cipher = self.cipher().or_else(|_| self.create_key())?;
        let nonce: [u8; NONCE] = caravel_host::random::value();
        let tag = cipher.encrypt(&nonce, HEADER, &mut json);
        replace(&self.path, &[HEADER, &nonce, &json, &tag])
    }

    pub(crate) fn exists(&self) -> bool {
        self.path.exists() && self.key.exists()
    }

    /// Deletes the cache and its key. Without the key, the cache cannot be recovered from the freed
    /// disk blocks. If there is no cache, the key is kept, because the cache of another data
    /// directory on this machine may use the same key.
    pub fn delete(&self) -> io::Result<()> {
        if self.path.exists()
            || files::is_unfinished(&self.path)
            || old_temporary(&self.path).exists()
        {
            // Remove the cache even if the key cannot be removed.
            let key_removed = remove(&self.key);
            remove(&self.path)?;
            key_removed?;
        }
        Ok(())
    }

    fn cipher(&self) -> io::Result<Cipher> {
        let mut key = [0; 32];
        let text = fs::read_to_string(&self.key)?;
        hex::decode_to_slice(text.trim(), &mut key).map_err(io::Error::other)?;
        Ok(Cipher::new(key))
    }

    fn create_key(&self) -> io::Result<Cipher> {
        let key: [u8; 32] = caravel_host::random::value();
        let created = fs::create_dir_all(directory(&self.key))
            .and_then(|()| replace(&self.key, &[hex::encode(key).as_bytes(), b"\n"]));
        created.map_err(|error| {
            io::Error::other(format!("create its key {}: {error}", self.key.display()))
        })?;
        Ok(Cipher::new(key))
    }
}

fn directory(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

/// Returns the path of the temporary file that an earlier release may have left behind.
fn old_temporary(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

fn replace(path: &Path, parts: &[&[u8]]) -> io::Result<()> {
    let mut new = files::Replacement::new(path, 0o600)?;
    parts.iter().try_for_each(|part| new.write_all(part))?;
    new.commit()
}

fn remove(path: &Path) -> io::Result<()> {
    drop(fs::remove_file(old_temporary(path)));
    match files::remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.and_then(|()| files::flush_directory(directory(path))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn owner(node: &str, id: &str, generation: u64) -> Owner {
        let cluster = Cluster {
            id: id.into(),
            generation,
        };
        Owner {
            node: node.into(),
            cluster,
        }
    }

    fn saved_cache(directory: &Path) -> (CacheFile, Owner, Snapshot) {
        let file = CacheFile {
            path: directory.join(FILE),
            key: directory.join("etc/key"),
        };
        let snapshot = serde_json::from_str(r#"{"/secret": {"a": "hunter2"}}"#).unwrap();
        let own = owner("n", "c", 5);
        assert!(file.load(Some(&own)).unwrap().is_none());
        file.save(&own, &snapshot).unwrap();
        (file, own, snapshot)
    }

    #[test]
    fn only_its_owner_loads_the_cache_and_only_with_the_key() {
        let directory = tempfile::tempdir().unwrap();
        let (file, own, snapshot) = saved_cache(directory.path());
        assert_eq!(file.load(Some(&own)).unwrap(), Some(snapshot));
        assert!(!String::from_utf8_lossy(&fs::read(&file.path).unwrap()).contains("hunter2"));
        for path in [&file.path, &file.key] {
            assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        }
        // These differ from `own` in the node, the cluster's ID, and its generation.
        let others = [owner("m", "c", 5), owner("n", "d", 5), owner("n", "c", 6)];
        for other in others.iter().map(Some).chain([None]) {
            assert!(matches!(file.load(other), Err(LoadError::Foreign(_))));
        }
        fs::write(&file.key, "00".repeat(32)).unwrap();
        assert!(matches!(file.load(Some(&own)), Err(LoadError::Decrypt)));
        fs::remove_file(&file.key).unwrap();
        assert!(matches!(file.load(Some(&own)), Err(LoadError::Key(..))));
    }

    #[test]
    fn a_cache_written_by_an_earlier_release_is_read() {
        let fixture =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/offline-cache");
        let file = CacheFile {
            path: fixture.join(FILE),
            key: fixture.join("offline-cache.key"),
        };
        let own = owner("node-1", "fbb778a098874e4462bf50f0fda3d9cd", 0);
        let snapshot = file.load(Some(&own)).unwrap().unwrap();
        // The cache must have a section for exactly the API paths that this release would cache.
        let wanted = crate::source::wanted(&snapshot, &own.node);
        let paths =
            std::collections::BTreeSet::from_iter(wanted.iter().map(|source| source.path()));
        assert_eq!(paths, snapshot.0.keys().cloned().collect());
        let secret = snapshot.lookup("secrets", "default", "pull");
        assert!(secret.unwrap().unwrap().contains(".dockerconfigjson"));
    }

    #[test]
    fn every_flipped_or_missing_byte_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let (file, own, _) = saved_cache(directory.path());
        let good = fs::read(&file.path).unwrap();
        for at in 0..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped[..], &good[..at]] {
                fs::write(&file.path, damaged).unwrap();
                assert!(file.load(Some(&own)).is_err(), "byte {at}");
            }
        }
    }

    #[test]
    fn a_failed_write_leaves_no_outdated_cache() {
        let directory = tempfile::tempdir().unwrap();
        let (file, own, snapshot) = saved_cache(directory.path());
        fs::remove_file(&file.key).unwrap();
        fs::create_dir(&file.key).unwrap();
        assert!(file.save(&own, &snapshot).is_err());
        assert!(!file.path.exists());
    }
}
