//! The *ballast*: an empty file with preallocated blocks, which lets sled open on a full disk.
//!
//! Each time that sled opens a database, it writes a new snapshot of its page table, and then
//! deletes the old one. That needs free blocks and an inode for a moment.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

const FILE: &str = "ballast";
const BYTES: u64 = 8 << 20;

/// Creates or completes the ballast in `dir`. On a full disk, it takes the blocks that are free.
pub fn refill(dir: &Path) -> io::Result<()> {
    let path = dir.join(FILE);
    if fs::metadata(&path).is_ok_and(|metadata| metadata.blocks() * 512 >= BYTES) {
        return Ok(());
    }
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    Ok(fallocate(
        options.open(path)?,
        FallocateFlags::KEEP_SIZE,
        0,
        BYTES,
    )?)
}

/// Deletes the ballast if the file system of `dir` is short of blocks or inodes.
pub fn release_if_needed(dir: &Path) -> io::Result<()> {
    let disk = statvfs(dir)?;
    let has_inodes = disk.f_files == 0 || disk.f_favail > 0;
    if has_inodes && disk.f_bavail * disk.f_frsize >= BYTES {
        return Ok(());
    }
    fs::remove_file(dir.join(FILE))?;
    // A journaling file system reuses the blocks only after it has committed the deletion.
    fs::File::open(dir)?.sync_all()
}
