//! Garbage collection of the image store: deletes unreferenced layers and blobs, and the leftovers
//! of pulls and imports.
//!
//! The collector never deletes a layer that a container uses, even if the layer's image is gone. It
//! skips the files that a running pull has locked (*pinned*), and does nothing during an import. An
//! image is *referenced* while the store's index has a name for it. The node agent decides which
//! names to remove.

use std::collections::BTreeSet;
use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_host::clock;
use rustix::fs::FlockOperation;

use crate::mutex::lock;
use crate::store::lease::LEASE_LOCK_FILE;
use crate::store::{ImageStore, StoreError};
use crate::unpack::STAGED_PREFIX;

/// How long the files of an interrupted pull are kept for resuming. A pod retries within 5 minutes.
const RESUME_PERIOD: Duration = Duration::from_secs(3600);

/// The extent of a collection.
#[derive(Clone, Copy)]
enum Scope<'a> {
    /// No complete layer is deleted.
    Leftovers,
    /// Unreferenced layers are deleted too, except the layer directories `in_use`.
    Full { in_use: &'a BTreeSet<PathBuf> },
}

/// The files that referenced images need.
struct Referenced {
    blob_digests: BTreeSet<String>,
    layer_directories: BTreeSet<PathBuf>,
}

impl ImageStore {
    /// Deletes everything that belongs to no referenced image, except the layer directories
    /// `in_use`. Returns the bytes freed.
    pub fn gc(&self, in_use: &BTreeSet<PathBuf>) -> Result<u64, StoreError> {
        Ok(self.try_gc(in_use)?.unwrap_or(0))
    }

    /// As [`Self::gc`], but `None` if it did nothing because the store is busy.
    pub fn try_gc(&self, in_use: &BTreeSet<PathBuf>) -> Result<Option<u64>, StoreError> {
        self.collect(Scope::Full { in_use })
    }

    /// Deletes abandoned downloads, partly unpacked layers, and the blobs of layers that are
    /// already unpacked. It deletes no complete layer. Returns the bytes freed.
    pub fn collect_leftovers(&self) -> Result<u64, StoreError> {
        Ok(self.collect(Scope::Leftovers)?.unwrap_or(0))
    }

    /// Returns the bytes freed, or `None` if the store is busy.
    fn collect(&self, scope: Scope<'_>) -> Result<Option<u64>, StoreError> {
        let store = &self.inner;
        // Skip this collection if anything else, such as an import, holds the store's lock.
        let Some(_exclusive) =
            store.lock(LEASE_LOCK_FILE, FlockOperation::NonBlockingLockExclusive)?
        else {
            return Ok(None);
        };

        // 1. List the unpinned files. This must precede reading the index. Otherwise a pull could
        // finish in between, and its files would look neither referenced nor pinned.
        // A lease holds the pins of one pull. This lease serves only to query the pins of others.
        let lease = store.lease()?;
        let unleased = |directory: &Path| -> Vec<DirEntry> {
            entries(directory)
                .filter(|entry| !lease.is_pinned_by_others(&entry.path()))
                .collect()
        };
        let downloads = unleased(store.blobs.download_directory());
        let layers = unleased(&store.layers_directory());
        // A layer's tar-split record is the data from which its tar is rebuilt for other nodes.
        let tar_split_records = unleased(&store.tar_split_directory());
        let mut digests = store.blobs.digests();
        digests.retain(|digest| {
            !store
                .blobs
                .path(digest)
                .is_ok_and(|path| lease.is_pinned_by_others(&path))
        });

        // 2. Mark the blobs and layers to keep.
        let referenced = self.mark_referenced()?;

        // 3. Delete the listed files that are not marked.
        let mut garbage = Vec::new();
        for digest in digests
            .iter()
            .filter(|digest| !referenced.blob_digests.contains(*digest))
        {
            garbage.push(store.blobs.path(digest)?);
        }
        let is_full_gc = matches!(scope, Scope::Full { .. });
        // A recent partial download can still be resumed, so only a full collection deletes it. A
        // temporary file, whose name starts with a dot, is always deleted.
        for entry in downloads {
            let is_temporary = entry.file_name().as_encoded_bytes().starts_with(b".");
            if is_full_gc || is_temporary || is_abandoned(&entry) {
                garbage.push(entry.path());
            }
        }
        for entry in layers {
            let path = entry.path();
            let is_unused = match scope {
                Scope::Leftovers => false,
                Scope::Full { in_use } => {
                    !in_use.contains(&path) && !referenced.layer_directories.contains(&path)
                }
            };
            if is_leftover_layer(&entry) || is_unused {
                garbage.push(path);
            }
        }
        let mut freed = garbage.into_iter().map(delete).sum::<Result<u64, _>>()?;
        // A record is useless without its layer, which may have been deleted just now.
        for record in tar_split_records {
            let diff_id = format!("sha256:{}", record.file_name().to_string_lossy());
            if !store.has_layer(&diff_id).unwrap_or(false) {
                freed += delete(record.path())?;
            }
        }
        Ok(Some(freed))
    }

    /// Finds the files of the images in the index, and drops all other images from the cache.
    fn mark_referenced(&self) -> Result<Referenced, StoreError> {
        let store = &self.inner;
        // Invalidate the cache, so that the index is read from disk.
        lock(&store.cache).read_at = None;
        let mut kept_blobs = BTreeSet::new();
        let mut kept_layers = BTreeSet::new();
        let index = store.index()?;
        // Keep the multi-platform manifest list of each image that is shared with other nodes. A
        // node that pulls by that list's digest needs the list to verify the manifest.
        for (name, manifest_digest) in &index.references {
            if let Some((_, list_digest)) = name.split_once('@')
                && index.is_shared(name, manifest_digest)
            {
                kept_blobs.insert(list_digest.to_owned());
            }
        }
        let manifest_digests: BTreeSet<String> = index.references.into_values().collect();
        for digest in &manifest_digests {
            let (manifest, config) = store.documents(digest)?;
            kept_blobs.insert(digest.clone());
            kept_blobs.extend(manifest.config.map(|config| config.digest));
            // An image may have an extra top layer that restores the modes of directories. That
            // layer is named after the manifest's digest.
            for diff_id in config.rootfs.diff_ids.iter().chain([digest]) {
                kept_layers.insert(store.layer_path(diff_id)?);
            }
        }
        lock(&store.cache)
            .images
            .retain(|digest, _| manifest_digests.contains(digest));
        Ok(Referenced {
            blob_digests: kept_blobs,
            layer_directories: kept_layers,
        })
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Unfinished layers have names that start with a dot. A *staged* one is fully unpacked and only
/// awaits its final name, so it is kept for a while for a retry.
fn is_leftover_layer(entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy().into_owned();
    let awaits_retry = name.starts_with(&*STAGED_PREFIX) && !is_abandoned(entry);
    name.starts_with('.') && !awaits_retry
}

/// Whether the entry's mtime is more than `RESUME_PERIOD` away from now. It can be in the future if
/// the clock was set back.
fn is_abandoned(entry: &DirEntry) -> bool {
    let modified = entry.metadata().and_then(|metadata| metadata.modified());
    modified.is_ok_and(|time| clock::distance(time, clock::kernel()) > RESUME_PERIOD)
}

/// Renames a directory to a hidden name, and returns its new path, or `None` if that fails.
fn move_aside(directory: &Path) -> Option<PathBuf> {
    let parent = directory.parent().unwrap_or(directory);
    let placeholder = tempfile::Builder::new()
        .prefix(".delete-")
        .tempdir_in(parent);
    let hidden = placeholder.ok()?.keep();
    let renamed = caravel_host::files::rename(directory, &hidden);
    renamed.is_ok().then_some(hidden)
}

/// Deletes a file or a directory, and returns the bytes freed.
fn delete(path: PathBuf) -> Result<u64, StoreError> {
    let deleted = path.symlink_metadata().and_then(|metadata| {
        if !metadata.is_dir() {
            return fs::remove_file(&path).map(|()| metadata.size());
        }
        let bytes = caravel_tree::usage(&path).bytes;
        // Rename first, so that a partly deleted layer is never mistaken for a complete one.
        let renamed = move_aside(&path);
        caravel_tree::remove(renamed.as_ref().unwrap_or(&path)).map(|()| bytes)
    });
    // A pull that has just finished may have removed the path itself.
    if deleted.is_err() && !path.exists() {
        return Ok(0);
    }
    deleted.map_err(|source| StoreError::Io {
        operation: "remove",
        path,
        source,
    })
}
