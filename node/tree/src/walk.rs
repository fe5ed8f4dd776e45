//! Walks a directory tree depth first, and visits a directory after its children. Each entry is
//! accessed through its parent's file descriptor, not by path.
//!
//! A *level* is one directory on the path from the top (level 0) to the current directory. So that
//! a deep tree needs few descriptors, only some levels stay open, and they are spaced further apart
//! towards the top. Each doubling of the depth keeps about four more levels open. At depth 32,
//! these levels are open:
//!
//! ```text
//! 0       4       8       12      16  18  20  22  24 25 26 27 28 29 30 31
//! ```
//!
//! On the way back up, the closed levels are reopened by name from the nearest open one, and
//! checked by device and inode. `..` is never used: it could lead out of a tree that is being
//! moved, and on a bind mount each lookup of `..` takes time proportional to the depth. Memory
//! grows only with the depth, by one name and one offset for each level.

use std::ffi::{CStr, CString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, RawDir, ResolveFlags, SeekFrom, Statx, StatxAttributes,
    StatxFlags, openat2, seek, statx,
};
use rustix::io::Errno;

/// All levels stay open until the walk is this many levels below them. See `close_distant_levels`.
const REACH: usize = 8;

/// A file, symlink or directory of the tree.
pub struct Entry<'a> {
    pub parent: BorrowedFd<'a>,
    pub parent_inode: u64,
    pub name: &'a CStr,
    /// The metadata of the entry itself, not of a symlink's target.
    pub stat: &'a Statx,
}

impl Entry<'_> {
    pub fn file_type(&self) -> FileType {
        file_type(self.stat)
    }

    /// Whether something is mounted here. The walk does not enter a mount point, and `stat`
    /// describes the mounted file system.
    pub fn is_mount(&self) -> bool {
        is_mount(self.stat)
    }
}

/// A directory on the path from the top to the current one.
struct Level {
    name: CString,
    identity: Identity,
    /// The offset at which its listing continues.
    offset: u64,
    /// This is `None` for a closed level, and for the current one, whose descriptor `walk` holds.
    fd: Option<OwnedFd>,
}

/// Identifies a directory, even after it was moved.
#[derive(PartialEq)]
struct Identity {
    /// The major and the minor number.
    device: (u32, u32),
    inode: u64,
}

/// Calls `visit` for everything below the directory `top`. Entries that are moved or deleted
/// meanwhile may be skipped.
///
/// # Errors
/// The first error of `visit`, or a directory that cannot be read.
pub fn walk(top: impl AsFd, mut visit: impl FnMut(&Entry<'_>) -> io::Result<()>) -> io::Result<()> {
    // `current_fd` and `level` belong to the directory that is being listed.
    let mut current_fd = open_directory(top.as_fd(), c".")?;
    let mut level = Level::new(c".".to_owned(), &current_fd)?;
    let mut ancestors: Vec<Level> = Vec::new();
    loop {
        // Continue the listing. At a subdirectory, descend into it.
        if let Some((name, child)) = visit_until_subdirectory(&current_fd, &mut level, &mut visit)?
        {
            let child_level = Level::new(name, &child)?;
            level.fd = Some(current_fd);
            ancestors.push(level);
            level = child_level;
            current_fd = child;
            close_distant_levels(&mut ancestors);
            continue;
        }
        // The listing is complete, so go back up. The walk ends when the top is complete.
        let finished_depth = ancestors.len();
        let Some((ancestor, fd)) = ascend(&mut ancestors) else {
            return Ok(());
        };
        let finished = level;
        level = ancestor;
        current_fd = fd;
        // `ascend` goes up more than one level if an ancestor was moved. The finished directory is
        // then not visited.
        let is_in_parent = ancestors.len() + 1 == finished_depth;
        if is_in_parent && let Ok(stat) = read_stat(current_fd.as_fd(), &finished.name) {
            visit(&Entry {
                parent: current_fd.as_fd(),
                parent_inode: level.identity.inode,
                name: &finished.name,
                stat: &stat,
            })?;
        }
    }
}

/// Visits the directory's entries, starting at the level's offset. Stops at the first subdirectory
/// that can be entered, and returns it. Returns `None` at the end of the listing.
fn visit_until_subdirectory(
    directory: &OwnedFd,
    level: &mut Level,
    visit: &mut impl FnMut(&Entry<'_>) -> io::Result<()>,
) -> io::Result<Option<(CString, OwnedFd)>> {
    let parent = directory.as_fd();
    seek(parent, SeekFrom::Start(level.offset))?;
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut listing = RawDir::new(parent, &mut buffer);
    while let Some(entry) = listing.next() {
        let entry = match entry {
            // The directory was deleted.
            Err(Errno::NOENT) => break,
            entry => entry?,
        };
        level.offset = entry.next_entry_cookie();
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        let Ok(stat) = &read_stat(parent, name) else {
            continue;
        };
        if file_type(stat) == FileType::Directory && !is_mount(stat) {
            match open_directory(parent, name) {
                Ok(child) => return Ok(Some((name.to_owned(), child))),
                // The directory was replaced or mounted over since the stat.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => continue,
                // A directory that may not be read is visited without its children.
                Err(Errno::ACCESS) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        visit(&Entry {
            parent,
            parent_inode: level.identity.inode,
            name,
            stat,
        })?;
    }
    Ok(None)
}

/// Closes the levels that have become too distant after descending one level. For each `step` of 1,
/// 2, 4 and so on, an odd multiple of `step` is closed once it is `REACH * step` levels up:
///
/// ```text
/// step   levels           distance   example
/// 1      1, 3, 5, ...     8          level 23 is closed at depth 31
/// 2      2, 6, 10, ...    16         level 14 is closed at depth 30
/// 4      4, 12, 20, ...   32         level 4 is closed at depth 36
/// ```
fn close_distant_levels(ancestors: &mut [Level]) {
    let depth = ancestors.len();
    let steps = (0..usize::BITS).map(|power| 1usize << power);
    for step in steps.take_while(|step| REACH * step < depth) {
        let index = depth - REACH * step;
        let is_odd_multiple = index % (2 * step) == step;
        if is_odd_multiple {
            ancestors[index].fd = None;
        }
    }
}

/// Pops the last level from `ancestors`, and reopens it if necessary. If directories were moved, it
/// returns the deepest level that is still in place.
fn ascend(ancestors: &mut Vec<Level>) -> Option<(Level, OwnedFd)> {
    let deepest_open = ancestors.iter().rposition(|level| level.fd.is_some())?;
    // Reopen each level below the deepest open one through its parent.
    for index in deepest_open + 1..ancestors.len() {
        let parent = ancestors[index - 1].fd.as_ref()?;
        let Some(fd) = ancestors[index].reopen(parent) else {
            // This directory was moved or deleted. Abandon it, and the levels below it.
            ancestors.truncate(index);
            break;
        };
        ancestors[index].fd = Some(fd);
        // Reopening repeats the descent, which is now at depth `index`. Close the same levels above
        // it as the descent did, so that no more descriptors are needed.
        close_distant_levels(&mut ancestors[..index]);
    }
    let mut level = ancestors.pop()?;
    let fd = level.fd.take()?;
    Some((level, fd))
}

impl Level {
    fn new(name: CString, fd: &OwnedFd) -> io::Result<Level> {
        Ok(Level {
            name,
            identity: identity(fd)?,
            offset: 0,
            fd: None,
        })
    }

    /// Returns `None` if the name now refers to something else.
    fn reopen(&self, parent: &OwnedFd) -> Option<OwnedFd> {
        let fd = open_directory(parent.as_fd(), &self.name).ok()?;
        (identity(&fd).ok()? == self.identity).then_some(fd)
    }
}

pub(crate) fn open_directory(parent: BorrowedFd<'_>, name: &CStr) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat2(parent, name, flags, Mode::empty(), ResolveFlags::NO_XDEV)
}

/// Reads an entry's metadata, without waiting for the server of a network file system that is
/// mounted at `name`.
fn read_stat(parent: BorrowedFd<'_>, name: &CStr) -> rustix::io::Result<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC;
    statx(parent, name, flags, StatxFlags::BASIC_STATS)
}

fn identity(fd: &OwnedFd) -> rustix::io::Result<Identity> {
    let stat = statx(fd, c"", AtFlags::EMPTY_PATH, StatxFlags::INO)?;
    Ok(Identity {
        device: (stat.stx_dev_major, stat.stx_dev_minor),
        inode: stat.stx_ino,
    })
}

fn file_type(stat: &Statx) -> FileType {
    FileType::from_raw_mode(stat.stx_mode.into())
}

fn is_mount(stat: &Statx) -> bool {
    stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
}
