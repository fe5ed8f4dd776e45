//! Detects changes in a volume from its inodes' change times (ctime), as restic does.
//!
//! The ctime misses two kinds of write. A write through `mmap` updates the ctime only when it
//! dirties a clean page, and a long `write` updates the ctime before the data arrives. [`touch`]
//! therefore updates the ctime of the files that may have received such a write.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::fd::AsFd as _;
use std::path::Path;

use caravel_tree::Entry;
use rustix::fs::{
    AtFlags, FileType, StatxFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, statx, utimensat,
};
use sha2::{Digest as _, Sha256};

use crate::context::{Control, VolumeUser};
use crate::error::{JobError, io};

const MAX_FILES: usize = 10_000_000;
const STATX_BLOCK_BYTES: u64 = 512;

#[derive(Debug, Default)]
pub(crate) struct Scan {
    /// A hash of all names, inodes, sizes and ctimes. The hash differs after any change to a file
    /// or directory.
    pub fingerprint: String,
    /// The sum of the files' lengths.
    pub bytes: u64,
    /// The part of `bytes` that uses no disk space.
    pub holes: u64,
    /// The time is in Unix seconds.
    pub latest_ctime: i64,
}

/// Walks the tree in post-order, so `top` comes last. A mount point inside the volume is an error,
/// since its contents would be omitted. The walk also fails once `control` is cancelled.
pub(crate) fn walk(
    top: &Path,
    control: &Control,
    mut visit: impl FnMut(&Entry<'_>) -> std::io::Result<()>,
) -> Result<(), JobError> {
    let top = File::open(top).map_err(io("open the volume"))?;
    let mut count = 0;
    let walked = caravel_tree::walk(&top, |entry| {
        control.check_cancelled().map_err(std::io::Error::other)?;
        count += 1;
        if count > MAX_FILES {
            return Err(std::io::Error::other("it has more than 10 million files"));
        }
        if entry.is_mount() {
            return Err(std::io::Error::other(format!(
                "{:?} is a mount point",
                entry.name
            )));
        }
        visit(entry)
    });
    walked
        .and_then(|()| {
            let stat = &statx(&top, c".", AtFlags::empty(), StatxFlags::BASIC_STATS)?;
            visit(&Entry {
                parent: top.as_fd(),
                parent_inode: 0,
                name: c".",
                stat,
            })
        })
        .map_err(io("read the volume"))
}

/// Accumulates a [`Scan`] from the entries of a [`walk`].
#[derive(Default)]
pub(crate) struct Scanner {
    scan: Scan,
    hash: Sha256,
}

impl Scanner {
    pub fn add(&mut self, entry: &Entry<'_>) {
        let Self { scan, hash } = self;
        let stat = entry.stat;
        let time = stat.stx_ctime;
        hash.update(entry.name.to_bytes_with_nul());
        for number in [
            stat.stx_ino,
            stat.stx_size,
            time.tv_sec.cast_unsigned(),
            time.tv_nsec.into(),
        ] {
            hash.update(number.to_le_bytes());
        }
        scan.latest_ctime = scan.latest_ctime.max(time.tv_sec);
        if entry.file_type() == FileType::RegularFile {
            // A file is visited once for each hard link, so each visit counts only a part of its
            // size.
            let links = u64::from(stat.stx_nlink.max(1));
            let holes = stat
                .stx_size
                .saturating_sub(stat.stx_blocks * STATX_BLOCK_BYTES);
            scan.bytes = scan.bytes.saturating_add(stat.stx_size / links);
            scan.holes = scan.holes.saturating_add(holes / links);
        }
    }

    pub fn finish(self) -> Scan {
        Scan {
            fingerprint: hex::encode(&self.hash.finalize()[..16]),
            ..self.scan
        }
    }
}

pub(crate) fn scan(top: &Path, control: &Control) -> Result<Scan, JobError> {
    let mut scanner = Scanner::default();
    walk(top, control, |entry| {
        scanner.add(entry);
        Ok(())
    })?;
    Ok(scanner.finish())
}

/// Updates the ctime of the files whose inode number is in `mapped` or that were changed at or
/// after `since` (in Unix seconds), so that restic reads them again. Their mtimes are preserved.
pub(crate) fn touch(
    top: &Path,
    control: &Control,
    mapped: &BTreeSet<u64>,
    since: Option<i64>,
) -> Result<(), JobError> {
    if mapped.is_empty() && since.is_none() {
        return Ok(());
    }
    walk(top, control, |entry| {
        let is_recent = since.is_some_and(|since| entry.stat.stx_ctime.tv_sec >= since);
        if entry.file_type() == FileType::RegularFile
            && (is_recent || mapped.contains(&entry.stat.stx_ino))
        {
            touch_entry(entry)?;
        }
        Ok(())
    })
}

pub(crate) fn touch_entry(entry: &Entry<'_>) -> rustix::io::Result<()> {
    // Setting the access time updates the ctime as a side effect.
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps {
        last_access: time(UTIME_NOW),
        last_modification: time(UTIME_OMIT),
    };
    match utimensat(entry.parent, entry.name, &times, AtFlags::SYMLINK_NOFOLLOW) {
        // The file was deleted, or is immutable or append-only.
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::PERM) => Ok(()),
        result => result,
    }
}

/// Returns the inode numbers of the files that the volume's pods (`users`) have mapped as shared
/// and writable. Device numbers are ignored, because btrfs reports different ones in
/// `/proc/PID/maps` and in `stat`.
pub(crate) fn mapped_inodes(users: &[VolumeUser]) -> BTreeSet<u64> {
    let processes = users.iter().flat_map(|user| &user.processes);
    let maps = processes.filter_map(|pid| File::open(format!("/proc/{pid}/maps")).ok());
    let lines = maps.flat_map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok));
    lines
        .filter_map(|line| writable_inode(&String::from_utf8_lossy(&line)))
        .take(MAX_FILES)
        .collect()
}

/// Returns the inode number in a line of `/proc/PID/maps`, if the mapping is shared and writable.
fn writable_inode(mapping: &str) -> Option<u64> {
    let mut fields = mapping.split(' ');
    // The fields are the address range, the access, the offset, the device and the inode.
    let access = fields.nth(1)?;
    let inode = fields.nth(2)?;
    let is_shared_and_writable = access.contains('w') && access.ends_with('s');
    if !is_shared_and_writable {
        return None;
    }
    inode.parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_shared_writable_mappings_count() {
        for (access, expected) in [("rw-s", Some(42)), ("r--s", None), ("rw-p", None)] {
            let line = format!("7f00-7f10 {access} 00000000 fe:00 42     /data/a b");
            assert_eq!(super::writable_inode(&line), expected);
        }
    }
}
