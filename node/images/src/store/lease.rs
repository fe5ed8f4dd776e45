//! While an image is being added to the store, a *lease* keeps garbage collection from deleting the
//! image's files, even if the collection runs in another process.
//!
//! There are two kinds of protection. Both are locks on the empty file `users.lock`, so they need
//! no disk space and are released when their process exits. The two kinds of lock are independent.
//!
//! - `block_gc` protects the whole store, with a shared `flock`. A collection runs only while it
//!   holds that `flock` exclusively. Imports and short local steps use this.
//! - `pin` protects one file, with a read lock on one byte, whose offset is the start of the file's
//!   digest. A collection skips pinned files. A pull uses pins, because it may wait for its
//!   registry indefinitely and so must not block all collection.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::FlockOperation;

use crate::store::{StoreError, StoreState};

pub(crate) const LEASE_LOCK_FILE: &str = "users.lock";
/// The most layers that overlayfs can mount.
const MAX_LAYERS: usize = 500;

#[derive(Clone)]
pub(crate) struct Lease {
    /// The open `users.lock`, which owns this lease's pins. Closing it releases them.
    pins: Arc<File>,
    /// The shared `flock`, if this lease blocks all garbage collection.
    _whole_store: Option<Arc<File>>,
}

impl StoreState {
    /// Returns an empty lease, which protects nothing until something is pinned.
    pub(crate) fn lease(&self) -> Result<Lease, StoreError> {
        let path = self.root().join(LEASE_LOCK_FILE);
        let pins = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(&path);
        let pins = pins.map_err(|source| StoreError::Io {
            operation: "open",
            path,
            source,
        })?;
        Ok(Lease {
            pins: Arc::new(pins),
            _whole_store: None,
        })
    }

    /// Returns a lease that blocks all garbage collection. Never hold it while waiting for the
    /// network.
    pub(crate) fn block_gc(&self) -> Result<Lease, StoreError> {
        let whole_store = self.lock(LEASE_LOCK_FILE, FlockOperation::LockShared)?;
        Ok(Lease {
            _whole_store: whole_store.map(Arc::new),
            ..self.lease()?
        })
    }

    /// Pins every file and directory whose name ends with the same digest as `path`'s.
    pub(crate) fn pin(&self, lease: &Lease, path: &Path) -> Result<(), StoreError> {
        // Wait for a running collection, which may have checked the pins and would miss this one.
        let _no_collection = self.lock(LEASE_LOCK_FILE, FlockOperation::LockShared)?;
        if let Some(byte_lock) = lock_for(path, libc::F_RDLCK) {
            fcntl(&lease.pins, FcntlArg::F_OFD_SETLK(&byte_lock)).map_err(|errno| {
                StoreError::Io {
                    operation: "lease",
                    path: path.to_owned(),
                    source: io::Error::from(errno),
                }
            })?;
        }
        Ok(())
    }

    /// Pins a stored manifest, its configuration and its layers.
    pub(crate) fn pin_image(&self, lease: &Lease, manifest_digest: &str) -> Result<(), StoreError> {
        let (document, config) = self.documents(manifest_digest)?;
        let mut digests = std::collections::BTreeSet::from_iter(config.rootfs.diff_ids);
        if digests.len() > MAX_LAYERS {
            return Err(StoreError::Malformed {
                digest: manifest_digest.to_owned(),
                why: "it has more than 500 layers",
            });
        }
        digests.insert(manifest_digest.to_owned());
        digests.extend(document.config.map(|config| config.digest));
        // A pin depends only on the digest, so the layer's path also pins a blob with that digest.
        digests
            .iter()
            .try_for_each(|digest| self.pin(lease, &self.layer_path(digest)?))
    }
}

impl Lease {
    /// Whether another lease has pinned `path`. Returns true if that cannot be determined.
    pub fn is_pinned_by_others(&self, path: &Path) -> bool {
        // Ask whether a write lock would conflict. The kernel reports `F_UNLCK` if it would not.
        lock_for(path, libc::F_WRLCK).is_some_and(|mut byte_lock| {
            fcntl(&self.pins, FcntlArg::F_OFD_GETLK(&mut byte_lock)).is_err()
                || libc::c_int::from(byte_lock.l_type) != libc::F_UNLCK
        })
    }
}

/// The lock on the byte that stands for `path`: for `layers/3fa9...`, byte 0x3fa9... (15 hex
/// digits). Returns `None` if the file's name does not end with a digest.
fn lock_for(path: &Path, kind: libc::c_int) -> Option<libc::flock> {
    let name = path.file_name()?.to_str()?.trim_end_matches(".json");
    let digest = name
        .rsplit('-')
        .next()
        .filter(|digest| digest.len() == 64)?;
    Some(libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: libc::off_t::from_str_radix(digest.get(..15)?, 16).ok()?,
        l_len: 1,
        l_pid: 0,
    })
}
