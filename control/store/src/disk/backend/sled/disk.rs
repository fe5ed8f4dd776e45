//! Opens a sled database, and makes its files durable.
//!
//! sled's directory has the data file `db` and the settings file `conf`. This module syncs `conf`,
//! because sled never does, although sled cannot read the database without it.
//!
//! The C shim `barrier.c` turns sled's own syncs of `db` into `fdatasync`. This module still calls
//! `fdatasync` on its own descriptor after each flush. The kernel reports a failed write only once
//! per descriptor, and sled's background thread may receive that error and merely log it.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::fd::AsRawFd as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::fstatvfs;
use sled::{Config, Db};

use super::pieces::damaged;
use super::tree::Tree;
use super::{catch_panic, leftovers, panic_text, to_io_error};

/// sled is synced after this many bytes of writes, which keeps each sync short. One large object
/// can exceed it.
const SYNC_EVERY_BYTES: usize = 64 << 10;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Disk {
    pub db: Db,
    /// This field must follow `db`, so that `db` is dropped first.
    _release: Release,
    /// Our own descriptor of sled's file `db`, for syncing it and for preallocating space beyond
    /// its end.
    pub file: File,
    /// The bytes written to sled since the last sync.
    unsynced: usize,
    /// The database's directory. sled opens files by path while it runs, but a defragmentation
    /// renames the directory. sled is therefore given the path of this descriptor in `/proc`.
    directory: File,
}

/// Waits, when dropped, until sled has unlocked its file. sled's thread pool holds the lock until
/// its last task has returned, which can be after the database was dropped. Until then, the
/// database cannot be opened again.
struct Release(File);

impl Drop for Release {
    fn drop(&mut self) {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while matches!(self.0.try_lock(), Err(TryLockError::WouldBlock))
            && Instant::now() < deadline
        {
            thread::sleep(Duration::from_millis(1));
        }
        // Unlock explicitly. Closing the file is not enough if a child process that is being
        // started shares the descriptor.
        _ = self.0.unlock();
    }
}

/// Returns a path to `directory` that survives a rename, or `None` if `/proc` is not mounted.
fn path_of(directory: &File) -> Option<PathBuf> {
    let path = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    path.is_dir().then_some(path)
}

impl Disk {
    /// Opens or creates the database in `dir`. Its existing contents are durable when this returns.
    pub fn open(dir: &Path, cache_bytes: u64) -> io::Result<Self> {
        // Remove the half-written files that an earlier process left.
        leftovers::remove(dir)?;
        let directory = File::open(dir)?;
        let sled_path = path_of(&directory).unwrap_or_else(|| dir.to_owned());
        let open = || {
            Config::new()
                .path(&sled_path)
                .cache_capacity(cache_bytes)
                .flush_every_ms(Some(500))
                .open()
        };
        let db = catch_unwind(AssertUnwindSafe(open))
            .map_err(|panic| damaged(format!("sled could not read it: {}", panic_text(&*panic))))?
            .map_err(|error| match error {
                // Our settings never change, so a mismatch with `conf` means that the file is
                // corrupt. sled's own message would blame a different sled version.
                sled::Error::Unsupported(why) => {
                    damaged(format!("its file conf is corrupt: {why}"))
                }
                // A locking error names the file by its path in `/proc`. Show the real path.
                sled::Error::Io(error) if error.raw_os_error().is_none() => {
                    let shown = sled_path.to_string_lossy();
                    let real = dir.to_string_lossy();
                    io::Error::new(error.kind(), error.to_string().replace(&*shown, &real))
                }
                other => to_io_error(other),
            })?;
        db.flush().map_err(to_io_error)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(dir.join("db"))?;
        // A killed process may have left unsynced writes.
        file.sync_all()?;
        File::open(dir.join("conf"))?.sync_all()?;
        Ok(Disk {
            db,
            _release: Release(file.try_clone()?),
            file,
            unsynced: 0,
            directory,
        })
    }

    pub fn open_tree(&self, name: &str) -> io::Result<Tree> {
        catch_panic(|| self.db.open_tree(name).map(Tree::from).map_err(to_io_error))
    }

    pub fn can_be_renamed(&self) -> bool {
        path_of(&self.directory).is_some()
    }

    /// The length of sled's file, without the space that is preallocated beyond its end.
    pub fn length(&self) -> u64 {
        self.file.metadata().map_or(0, |metadata| metadata.len())
    }

    /// The free bytes of the file system, or `u64::MAX` if it does not report its size.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let file_system = fstatvfs(&self.file)?;
        Ok(match file_system.f_blocks {
            0 => u64::MAX,
            _ => file_system.f_bavail * file_system.f_frsize,
        })
    }

    /// Counts `bytes` as written to sled, and syncs once `SYNC_EVERY_BYTES` is reached.
    pub fn count_write(&mut self, bytes: usize) -> io::Result<()> {
        self.unsynced += bytes;
        if self.unsynced < SYNC_EVERY_BYTES {
            return Ok(());
        }
        self.sync()
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.db.flush().map_err(to_io_error)?;
        self.file.sync_data()?;
        self.unsynced = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_database_opens_again_although_a_thread_was_still_using_it() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::open(dir.path(), 1 << 20).unwrap();
        let late_task = disk.db.clone();
        thread::scope(|scope| {
            scope.spawn(move || {
                thread::park_timeout(Duration::from_millis(200));
                drop(late_task);
            });
            drop(disk);
            Disk::open(dir.path(), 1 << 20).unwrap();
        });
    }
}
