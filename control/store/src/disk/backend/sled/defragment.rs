//! Defragments the database: copies it to a new directory in small steps, and then exchanges the two directories (ADR
//! 56). sled reuses free space, but rarely returns it to the file system.
//!
//! `SledBackend` is the live database. A `Disk` is an open sled database with its files, and a
//! `Tree` is one of its key spaces.
//!
//! 1. `begin_defragmentation` opens an empty copy. From then on, each write goes to both databases.
//! 2. Each call of `step_defragmentation` copies some of the older rows (`copy_some`).
//! 3. The last call syncs the copy (`prepare_exchange`), exchanges the directories, and switches to
//!    the copy (`adopt_copy`).
//!
//! The exchange is the commit point. Until then the copy is never read, and any failure only
//! discards it. The journals, which are the two files with the newest log records, are not copied:
//! both directories have hard links to the same files.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::disk::Disk;
use super::journal::JOURNALS;
use super::spawn::{Disposal, remove_unused};
use super::tree::Tree;
use super::{SledBackend, catch_panic, refill_reserve};
use crate::disk::disk_space::{DiskSpace, RESERVE};

/// The bytes that one step copies.
const STEP_BYTES: usize = 64 << 10;
/// The free bytes that a copy must leave on the file system, for the live database and for other
/// programs.
pub const HEADROOM: u64 = 2 * RESERVE;

/// A copy in progress.
pub struct Defragmentation {
    pub disk: Disk,
    /// The bytes of keys and values copied so far.
    copied: u64,
}

impl SledBackend {
    /// Where the copy is made, and where the old database is after the exchange.
    pub fn unused_dir(&self) -> PathBuf {
        self.dir.with_extension("new")
    }

    /// The trees of the Raft log, of the metadata, and of each set of objects.
    fn trees(&mut self) -> impl Iterator<Item = &mut Tree> {
        let objects = self
            .generations
            .values_mut()
            .map(|generation| &mut generation.tree);
        [&mut self.log.tree, &mut self.meta]
            .into_iter()
            .chain(objects)
    }

    pub(super) fn begin_defragmentation(&mut self) {
        if let Err(error) = catch_panic(|| self.open_copy()) {
            self.abandon_defragmentation(&error);
        }
    }

    fn open_copy(&mut self) -> io::Result<()> {
        let metadata = fs::symlink_metadata(&self.dir)?;
        // The exchange cannot move a mount point, and would replace a link instead of its target.
        if !metadata.is_dir() || metadata.dev() != fs::metadata(self.dir.join(".."))?.dev() {
            return Err(io::Error::other(
                "its directory is a link or a mount point: link or mount the parent instead",
            ));
        }
        // An open database can survive a rename only if it reaches its directory through `/proc`.
        if !self.disk.can_be_renamed() {
            return Err(io::Error::other("/proc is not mounted"));
        }
        remove_unused(&self.unused_dir());
        fs::create_dir(self.unused_dir())?;
        fs::set_permissions(self.unused_dir(), metadata.permissions())?;
        let disk = Disk::open(&self.unused_dir(), self.cache_bytes)?;
        let db = disk.db.clone();
        self.defragmentation = Some(Defragmentation { disk, copied: 0 });
        self.trees().try_for_each(|tree| tree.begin_copy(&db))
    }

    /// Copies some rows, and exchanges the directories once the copy is complete. If copying fails,
    /// the defragmentation is abandoned and the result is `Ok`. An error therefore means that the
    /// live database is unusable.
    pub(super) fn step_defragmentation(&mut self) -> io::Result<()> {
        let is_complete = match catch_panic(|| self.copy_some()) {
            Ok(is_complete) => is_complete,
            Err(error) => {
                self.abandon_defragmentation(&error);
                false
            }
        };
        if !is_complete {
            return Ok(());
        }
        match renameat_with(
            CWD,
            self.unused_dir(),
            CWD,
            &self.dir,
            RenameFlags::EXCHANGE,
        ) {
            Ok(()) => self.adopt_copy(),
            // The exchange may have happened, so neither database may be written again.
            Err(Errno::IO) => Err(Errno::IO.into()),
            Err(error) => {
                self.abandon_defragmentation(&error.into());
                Ok(())
            }
        }
    }

    /// Copies the next rows. Returns true once the copy is complete and durable.
    fn copy_some(&mut self) -> io::Result<bool> {
        let Some(copy) = &self.defragmentation else {
            return Ok(false);
        };
        // sled cannot continue after ENOSPC, so the copy gets preallocated blocks, as the live
        // database does, if the file system supports that.
        let space = refill_reserve(&copy.disk.file).unwrap_or(DiskSpace::Enough);
        if space != DiskSpace::Enough || copy.disk.free_bytes()? < HEADROOM {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut step_bytes = 0;
        for tree in self.trees() {
            if step_bytes < STEP_BYTES {
                step_bytes += tree.copy_some(STEP_BYTES - step_bytes)?;
            }
        }
        if let Some(copy) = &mut self.defragmentation {
            copy.copied += step_bytes as u64;
            copy.disk.sync()?;
        }
        let is_complete = step_bytes == 0;
        if is_complete {
            self.prepare_exchange()?;
        }
        Ok(is_complete)
    }

    /// Links the journals into the copy's directory, and syncs all files of the copy.
    fn prepare_exchange(&self) -> io::Result<()> {
        let new = self.unused_dir();
        for journal in JOURNALS {
            fs::hard_link(self.dir.join(journal), new.join(journal))?;
        }
        for dir in [new.join("blobs"), new] {
            for entry in fs::read_dir(&dir)? {
                File::open(entry?.path())?.sync_all()?;
            }
            File::open(dir)?.sync_all()?;
        }
        Ok(())
    }

    /// Switches to the copy after the exchange. The exchange is synced first: if a crash undid it, later writes would
    /// be lost.
    fn adopt_copy(&mut self) -> io::Result<()> {
        File::open(self.dir.join(".."))?.sync_all()?;
        let Some(Defragmentation { disk, copied }) = self.defragmentation.take() else {
            return Ok(());
        };
        self.trees().for_each(Tree::adopt_copy);
        let old = std::mem::replace(&mut self.disk, disk);
        let (before, after) = (old.length(), self.disk.length());
        // A background thread closes and deletes the old database.
        self.disposal = Disposal::start(Some(old), self.unused_dir());
        // The policy decides when the next defragmentation is due.
        self.policy.completed(after, copied);
        tracing::info!(before, after, "defragmented the datastore");
        Ok(())
    }

    pub(super) fn abandon_defragmentation(&mut self, error: &io::Error) {
        tracing::warn!(dir = %self.dir.display(), %error, "the datastore was not defragmented; this is retried later");
        self.policy.failed();
        self.discard_copy();
    }

    pub(super) fn discard_copy(&mut self) {
        self.trees().for_each(Tree::discard_copy);
        let disk = self.defragmentation.take().map(|copy| copy.disk);
        self.disposal = Disposal::start(disk, self.unused_dir());
    }
}

impl Drop for SledBackend {
    fn drop(&mut self) {
        if self.defragmentation.is_some() {
            self.discard_copy();
        }
    }
}

#[cfg(test)]
#[path = "defragment_tests.rs"]
mod tests;
