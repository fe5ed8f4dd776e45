//! The *spool* holds copies of a volume's recently changed files. A backup makes the copies while
//! the pods are paused, so that it can upload them after the pods have resumed. The spool is a
//! single unnamed file, which the kernel frees even if the daemon is killed. If the copying fails,
//! the pods stay paused during the upload instead.
//!
//! On XFS and btrfs, the kernel creates reflinks instead of copies. Copying is therefore limited by
//! the elapsed time and the disk's free space, and not by the number of bytes copied.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;

use super::index::Time;
use crate::error::ViewError;

/// A reflink must start at a block boundary. The gaps between copies are holes.
const ALIGNMENT: u64 = 64 << 10;
/// The limits on time and space are checked after this many bytes.
const CHUNK: u64 = 32 << 20;
/// The longest wait for the file system's clock to advance.
const MAX_CLOCK_WAIT_MS: u32 = 3000;

pub(crate) struct Spool {
    file: File,
    /// The offset of each copy, by its original's inode number.
    starts: HashMap<u64, u64>,
    end: u64,
    /// The free bytes below which the node would evict pods.
    reserve: u64,
    /// The free bytes at which copying stops: halfway between the initial free space and `reserve`.
    floor: u64,
}

impl Spool {
    /// `directory` should be on the volume's file system. Given that file system's capacity,
    /// `eviction_threshold` returns the bytes that must stay free.
    pub fn new(
        directory: &Path,
        eviction_threshold: impl Fn(u64) -> u64,
    ) -> Result<Self, ViewError> {
        let file = tempfile::tempfile_in(directory).map_err(ViewError::Copy)?;
        let (capacity, free) = space(&file)?;
        let reserve = eviction_threshold(capacity);
        Ok(Self {
            file,
            starts: HashMap::new(),
            end: 0,
            reserve,
            floor: reserve + free.saturating_sub(reserve) / 2,
        })
    }

    /// Returns the spool's file, and the offset in it of the copy of `inode`.
    pub(super) fn find(&self, inode: u64) -> Option<(&File, u64)> {
        Some((&self.file, *self.starts.get(&inode)?))
    }

    /// Copies `size` bytes of `source`, skipping holes. `observe` receives the number of bytes that
    /// each step has covered, and can cancel by returning an error.
    ///
    /// The copy keeps the source's layout: the byte at offset `n` goes to `start + n` in the spool.
    pub(super) fn add<E: From<ViewError>>(
        &mut self,
        mut source: &File,
        inode: u64,
        size: u64,
        mut observe: impl FnMut(u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.end.next_multiple_of(ALIGNMENT);
        let mut done = 0;
        while done < size {
            // Copies the next range of data, `from..to`, and returns the source offset reached.
            let mut step = || {
                let from = match rustix::fs::seek(source, rustix::fs::SeekFrom::Data(done)) {
                    // The rest of the file is a hole.
                    Err(Errno::NXIO) => return Ok(size),
                    from => from?.min(size),
                };
                let hole = rustix::fs::seek(source, rustix::fs::SeekFrom::Hole(from));
                let to = hole?.min(size).min(from + CHUNK);
                source.seek(SeekFrom::Start(from))?;
                self.file.seek(SeekFrom::Start(start + from))?;
                if io::copy(&mut source.take(to - from), &mut self.file)? < to - from {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                io::Result::Ok(to)
            };
            let reached = step().map_err(ViewError::Copy)?;
            let (_, free) = space(&self.file)?;
            if free < self.floor {
                return Err(ViewError::Space.into());
            }
            observe(reached - done)?;
            done = reached;
        }
        self.end = start + size;
        // Extend the spool over a hole at the end of the source.
        self.file.set_len(self.end).map_err(ViewError::Copy)?;
        self.starts.insert(inode, start);
        Ok(())
    }

    /// Fails if the free space is below the eviction threshold. That can happen after the copying,
    /// because a reflink uses space only when a pod overwrites the original file.
    pub(super) fn check_reserve(&self) -> Result<(), ViewError> {
        let is_empty = self.end == 0;
        if is_empty {
            return Ok(());
        }
        let (_, free) = space(&self.file)?;
        if free < self.reserve {
            return Err(ViewError::Space);
        }
        Ok(())
    }

    /// Returns a time `t` such that every earlier change to a file has a ctime of at most `t`, and
    /// every later one a greater ctime. It waits for the file system's clock to advance.
    pub(super) fn ctime_barrier(&self) -> Result<Time, ViewError> {
        // Read the file system's clock, by changing the spool's file and reading its new ctime.
        let now = || {
            self.file.set_modified(caravel_host::clock::kernel())?;
            let metadata = self.file.metadata()?;
            Ok((metadata.ctime(), metadata.ctime_nsec() as u32))
        };
        let first = now().map_err(ViewError::Copy)?;
        for _ in 0..MAX_CLOCK_WAIT_MS {
            if now().map_err(ViewError::Copy)? > first {
                return Ok(first);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Err(ViewError::Copy(io::Error::other("the clock stands still")))
    }
}

/// The capacity and the free bytes.
fn space(file: &File) -> Result<(u64, u64), ViewError> {
    let space = rustix::fs::fstatvfs(file).map_err(|errno| ViewError::Copy(errno.into()))?;
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    Ok((bytes(space.f_blocks), bytes(space.f_bavail)))
}
