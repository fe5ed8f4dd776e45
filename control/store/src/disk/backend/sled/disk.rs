//! Opens a sled database, and makes its files durable.
//!
//! `barrier.c` makes each write to `db` durable. A flush is still followed by `fdatasync` on a descriptor of our own: the kernel reports
//! a failed write once per descriptor, and sled's background thread only logs it. sled does not sync `conf`, which is written once and
//! is needed to read everything else.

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
use super::{caught, failed, leftovers, panic_text};

/// sled is flushed once it was given this many bytes, which keeps each flush short. One large object can exceed it.
const SYNC_EVERY: usize = 64 << 10;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Disk {
    pub db: Db,
    /// Dropped after `db`.
    _release: Release,
    /// Opened again to be synced, and to be given room beyond its end.
    pub file: File,
    /// Bytes given to sled since the last sync.
    unsynced: usize,
    /// sled opens files by path while it runs, and a defragmentation renames the directory. So its path is this descriptor's.
    directory: File,
}

/// Waits, when dropped, until sled has unlocked its file. sled's thread pool holds the lock until its last task has returned, which
/// can be after the database was dropped, and opening it again would fail meanwhile.
struct Release(File);

impl Drop for Release {
    fn drop(&mut self) {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while matches!(self.0.try_lock(), Err(TryLockError::WouldBlock))
            && Instant::now() < deadline
        {
            thread::sleep(Duration::from_millis(1));
        }
        // Closing would not do it: a child process that is being started shares the lock.
        _ = self.0.unlock();
    }
}

/// `None` without `/proc`.
fn path_of(directory: &File) -> Option<PathBuf> {
    let path = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    path.is_dir().then_some(path)
}

impl Disk {
    /// All that was found in `dir` is durable when this returns.
    pub fn open(dir: &Path, cache_bytes: u64) -> io::Result<Self> {
        leftovers::remove(dir)?;
        let directory = File::open(dir)?;
        let path = path_of(&directory).unwrap_or_else(|| dir.to_owned());
        let open = || {
            Config::new()
                .path(&path)
                .cache_capacity(cache_bytes)
                .flush_every_ms(Some(500))
                .open()
        };
        let db = catch_unwind(AssertUnwindSafe(open))
            .map_err(|panic| damaged(format!("sled could not read it: {}", panic_text(&*panic))))?
            .map_err(|error| match error {
                // Its settings, which are never changed, are read as others; sled blames another version of itself.
                sled::Error::Unsupported(why) => {
                    damaged(format!("its file conf is corrupt: {why}"))
                }
                // It names the file that it cannot lock.
                sled::Error::Io(error) if error.raw_os_error().is_none() => {
                    let (path, dir) = (path.to_string_lossy(), dir.to_string_lossy());
                    io::Error::new(error.kind(), error.to_string().replace(&*path, &dir))
                }
                other => failed(other),
            })?;
        db.flush().map_err(failed)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(dir.join("db"))?;
        // A process that was killed may have left what it found unsynced.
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
        caught(|| self.db.open_tree(name).map(Tree::from).map_err(failed))
    }

    pub fn can_be_renamed(&self) -> bool {
        path_of(&self.directory).is_some()
    }

    /// Of sled's file, without the reserve.
    pub fn length(&self) -> u64 {
        self.file.metadata().map_or(0, |known| known.len())
    }

    /// Unlimited if the file system does not tell.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let whole = fstatvfs(&self.file)?;
        Ok(match whole.f_blocks {
            0 => u64::MAX,
            _ => whole.f_bavail * whole.f_frsize,
        })
    }

    /// sled was given so many bytes more.
    pub fn gave(&mut self, bytes: usize) -> io::Result<()> {
        self.unsynced += bytes;
        if self.unsynced < SYNC_EVERY {
            return Ok(());
        }
        self.sync()
    }

    pub fn sync(&mut self) -> io::Result<()> {
        self.db.flush().map_err(failed)?;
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
