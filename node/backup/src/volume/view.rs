//! Provides a *view*: a point-in-time image of a volume on a file system without snapshots
//! (ADR 92). A backup pauses the volume's pods, records the view, and resumes them. restic then
//! uploads the view while the pods run.
//!
//! restic reads only the files whose metadata differs from the previous backup. A view therefore
//! has two parts. The [`Index`] holds the metadata of every file, and the [`Spool`] holds copies of
//! the changed files. Both are filled during the pause, and restic reads them through FUSE.
//!
//! For example, if a pod has changed only the file `a` since the previous backup, all files are
//! indexed and `a` is copied. If the pod then deletes `b`, restic still sees the old metadata of
//! `b`, and takes its contents from the previous backup.
//!
//! If restic does read a file that is not in the spool, the read is served from the volume itself.
//! If that file has changed since the pause, the read fails and the view becomes *stale*.

mod fuse;
mod index;
mod spool;
mod stage;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use caravel_tree::Entry;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, Statx, StatxFlags, openat2, statx};

use crate::context::Control;
pub(crate) use crate::error::ViewError;
use crate::error::{JobError, io};
use crate::volume::scan::{Scan, Scanner, walk};

pub(crate) use fuse::Connection;
pub(crate) use index::{Index, MAX_BYTES};
use index::{Indexer, Time};
pub(crate) use spool::Spool;
pub(crate) use stage::{Selection, stage};

/// The result of one walk through a volume.
pub(crate) struct IndexedScan {
    /// The volume's size, and a hash of its metadata.
    pub scan: Scan,
    /// The index, or the reason why this volume cannot have a view.
    pub index: Result<Index, ViewError>,
}

/// Walks the volume at `root`, and builds its scan and index. `control` can cancel the walk. The
/// extended attributes of unchanged files are taken from the index `earlier` instead of being read
/// again. `visit` is called for each file, and must return the new metadata if it modifies the
/// file.
pub(crate) fn scan_and_index(
    root: &Path,
    control: &Control,
    earlier: Option<&Index>,
    mut visit: impl FnMut(&Entry<'_>) -> Result<Option<Statx>, JobError>,
) -> Result<IndexedScan, JobError> {
    let mut scanner = Scanner::default();
    let mut indexer = Indexer::new(earlier);
    // The callback of `walk` can return only an I/O error. So the error of `visit` is kept here,
    // and a placeholder ends the walk.
    let mut visit_error = None;
    let walked = walk(root, control, |entry| {
        let updated = visit(entry).map_err(|error| {
            visit_error = Some(error);
            io::Error::from(io::ErrorKind::Other)
        })?;
        let entry = Entry {
            stat: updated.as_ref().unwrap_or(entry.stat),
            ..*entry
        };
        scanner.add(&entry);
        indexer.add(&entry)
    });
    if let Some(error) = visit_error {
        return Err(error);
    }
    walked?;
    Ok(IndexedScan {
        scan: scanner.finish(),
        index: indexer.finish(),
    })
}

pub(crate) struct View {
    /// The volume's root directory.
    root: File,
    index: Index,
    /// The positions of the index's records, sorted by parent directory and name.
    by_name: Vec<u32>,
    spool: Option<Spool>,
    is_stale: AtomicBool,
}

impl View {
    pub fn new(root: &Path, index: Index, spool: Option<Spool>) -> Result<Self, JobError> {
        Ok(Self {
            root: File::open(root).map_err(io("open the volume"))?,
            by_name: index.order_by_name(),
            index,
            spool,
            is_stale: AtomicBool::new(false),
        })
    }

    /// Fails if the view is stale, or if its spool has pushed the disk's free space below the
    /// eviction threshold.
    pub fn check(&self) -> Result<(), ViewError> {
        if self.is_stale.load(Ordering::Relaxed) {
            return Err(ViewError::Stale);
        }
        self.spool.as_ref().map_or(Ok(()), Spool::check_reserve)
    }

    /// Returns up to `length` bytes of a regular file.
    fn contents(&self, inode: u64, offset: u64, length: u32) -> io::Result<Vec<u8>> {
        let record = self.index.record(inode).ok_or(io::ErrorKind::NotFound)?;
        let length = record.size.saturating_sub(offset).min(length.into());
        let mut buffer = vec![0; length as usize];
        let copy = self.spool.as_ref().and_then(|spool| spool.find(inode));
        let result = match copy {
            Some((spool_file, start)) => spool_file.read_exact_at(&mut buffer, start + offset),
            None => {
                let path = self.index.path(record);
                open_unchanged(&self.root, path.as_slice(), inode, record.ctime).and_then(|file| {
                    file.read_exact_at(&mut buffer, offset)?;
                    // Check again, since a pod may have written during the read.
                    check_unchanged(&file, inode, record.ctime)
                })
            }
        };
        if result.is_err() {
            self.is_stale.store(true, Ordering::Relaxed);
        }
        result.map(|()| buffer)
    }
}

/// Opens a regular file only if it still has this `inode` and `ctime`. A pod may have put a device
/// or a symbolic link in the file's place.
fn open_unchanged(
    directory: impl AsFd,
    path: impl rustix::path::Arg,
    inode: u64,
    ctime: Time,
) -> io::Result<File> {
    let confined = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    // An `O_PATH` handle allows the check without really opening what may be a device.
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let handle = openat2(directory, path, flags, Mode::empty(), confined)?;
    check_unchanged(&handle, inode, ctime)?;
    // With `O_NONBLOCK`, a file lease (`F_SETLEASE`) of a paused pod cannot block the call.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

fn check_unchanged(file: impl AsFd, inode: u64, ctime: Time) -> io::Result<()> {
    let stat = statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
    if (stat.stx_ino, index::time(stat.stx_ctime)) != (inode, ctime) {
        return Err(io::Error::other("a file has changed"));
    }
    Ok(())
}
