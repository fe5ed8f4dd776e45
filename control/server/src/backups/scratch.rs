//! The temporary directory of a *trial restore*, which tests a snapshot by restoring it. The trial
//! must not fill the disk, so this module also checks the free space.
//!
//! The process that runs the trial holds a lock on the directory. A directory that is not locked
//! was left by a crash, and is deleted by the next trial or when the server starts.

use anyhow::{Context as _, Result, ensure};
use std::fs::{self, DirEntry, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use tempfile::TempDir;

const PREFIX: &str = ".caravel-verify-";
const SUFFIX: &str = ".part";
/// A trial stops when fewer bytes than this are free. After it has stopped, closing the restored
/// datastore may still use up to half of this reserve.
const RESERVE_BYTES: u64 = 128 << 20;
/// A datastore that was just restored takes about this many times the size of its snapshot.
const RESTORED_SIZE_FACTOR: u64 = 3;

pub(super) struct Scratch {
    dir: TempDir,
    /// The lock on the directory. It is declared after `dir`, so it is released after the deletion.
    lock: File,
}

impl Scratch {
    /// Creates a directory in `parent`, if that has space to restore a snapshot of `bytes`.
    pub fn new(parent: &Path, bytes: u64) -> Result<Self> {
        remove_abandoned(parent);
        let creating = || format!("create a directory in {}", parent.display());
        let dir = tempfile::Builder::new()
            .prefix(PREFIX)
            .suffix(SUFFIX)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)
            .with_context(creating)?;
        let lock = File::open(dir.path()).with_context(creating)?;
        lock.lock().with_context(creating)?;
        let scratch = Self { dir, lock };
        scratch.ensure_space(bytes.saturating_mul(RESTORED_SIZE_FACTOR))?;
        Ok(scratch)
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Fails unless `bytes` can be written without touching the reserve.
    pub fn ensure_space(&self, bytes: u64) -> Result<()> {
        let disk = nix::sys::statvfs::fstatvfs(&self.lock)?;
        let free = disk.blocks_available().saturating_mul(disk.fragment_size());
        let needed = bytes.saturating_add(RESERVE_BYTES);
        // Some file systems report no size.
        let is_size_unknown = disk.blocks() == 0;
        let parent = self.path().with_file_name("");
        ensure!(
            is_size_unknown || free >= needed,
            "{} has {} MiB free, but needs {} MiB",
            parent.display(),
            free >> 20,
            needed.div_ceil(1 << 20)
        );
        Ok(())
    }
}

/// Deletes this user's scratch directories in `parent` whose processes have exited.
pub(super) fn remove_abandoned(parent: &Path) {
    let user = nix::unistd::geteuid().as_raw();
    let Ok(entries) = fs::read_dir(parent) else {
        return;
    };
    for entry in entries.flatten() {
        if !is_scratch_of(user, &entry) {
            continue;
        }
        let path = entry.path();
        let Ok(lock) = File::open(&path) else {
            continue;
        };
        if lock.try_lock().is_err() {
            continue;
        }
        // Keep an empty directory: another process may have created it and not locked it yet.
        let has_files = fs::read_dir(&path).is_ok_and(|mut files| files.next().is_some());
        if !has_files {
            continue;
        }
        if let Err(error) = fs::remove_dir_all(&path) {
            tracing::warn!(path = %path.display(), %error, "an abandoned trial restore cannot be deleted");
        }
    }
}

fn is_scratch_of(user: u32, entry: &DirEntry) -> bool {
    let name = entry.file_name().to_string_lossy().into_owned();
    name.starts_with(PREFIX)
        && name.ends_with(SUFFIX)
        && entry
            .metadata()
            .is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_directories_are_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let live = Scratch::new(parent.path(), 0).unwrap();
        let abandoned = parent.path().join(".caravel-verify-1.part");
        for dir in [live.path(), &abandoned, &parent.path().join("db")] {
            fs::create_dir_all(dir.join("sled")).unwrap();
        }
        // This fails for lack of space, but deletes the abandoned directories first.
        assert!(Scratch::new(parent.path(), u64::MAX).is_err());
        assert!(live.path().exists() && !abandoned.exists());
        drop(live);
        // Only `db` is left.
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 1);
    }
}
