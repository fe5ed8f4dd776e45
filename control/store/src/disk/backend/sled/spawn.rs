//! Closes and deletes a sled database on a separate thread. For a large database, this takes too
//! long to keep the store's commits waiting.

use std::fs;
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use super::disk::Disk;

/// The thread that closes and deletes a database. Dropping this waits for the thread.
#[derive(Default)]
pub struct Disposal(Option<JoinHandle<()>>);

impl Disposal {
    /// Closes `disk` and deletes its directory `dir`. The caller must have dropped all of the
    /// database's sled trees.
    pub fn start(disk: Option<Disk>, dir: PathBuf) -> Self {
        let dispose = move || {
            // sled panics if its last sync fails.
            drop(catch_unwind(AssertUnwindSafe(|| drop(disk))));
            remove_unused(&dir);
        };
        let spawned = caravel_host::spawn_thread("raft-io", dispose);
        if let Err(error) = &spawned {
            tracing::warn!(%error, "an unused database stays on the disk until the next defragmentation");
        }
        Disposal(spawned.ok())
    }

    pub fn is_running(&self) -> bool {
        self.0.as_ref().is_some_and(|thread| !thread.is_finished())
    }
}

impl Drop for Disposal {
    fn drop(&mut self) {
        drop(self.0.take().map(JoinHandle::join));
    }
}

/// Deletes an unused database, if there is one.
pub fn remove_unused(dir: &Path) {
    if let Err(error) = fs::remove_dir_all(dir)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(dir = %dir.display(), %error, "an unused database cannot be deleted");
    }
}
