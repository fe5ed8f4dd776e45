//! Makes sled's files durable.
//!
//! sled's `flush` writes to `db` without syncing it, so each flush is followed by `fdatasync`. sled
//! does not sync `conf` either, which is written once and is needed to read everything else.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

use sled::Db;

use super::failed;

/// The most bytes given to sled between two syncs. It makes some three of each, and may write over what it copied
/// elsewhere as soon as another of its segments of 512 KiB is full: by then the copy must be durable.
const SYNC_EVERY: usize = 64 << 10;

pub struct Disk {
    db: Db,
    /// Opened again to be synced, and to be given room beyond its end.
    pub file: File,
    /// Bytes given to sled since the last sync.
    unsynced: usize,
}

impl Disk {
    /// All that was found in `dir` is durable when this returns.
    pub fn open(db: Db, dir: &Path) -> io::Result<Self> {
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
            file,
            unsynced: 0,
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
