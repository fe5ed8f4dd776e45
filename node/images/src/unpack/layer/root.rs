//! Finds and creates the parent directories of a layer's entries, as if the layer's root were `/`.
//!
//! This module resolves `..` and symlinks itself, and stops them at the root. The kernel is
//! never left to resolve them, so an entry cannot escape.
//!
//! A directory is *implied* if an entry needs it as a parent, but the tar has had no entry for it
//! so far.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps};
use rustix::io::Errno;

use crate::unpack::implied::{IMPLIED_XATTR, OPAQUE_XATTR};
use crate::unpack::rooted;

const DIRECTORY: OFlags = OFlags::DIRECTORY
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC);
const DEFAULT_MODE: Mode = Mode::from_raw_mode(0o755);

pub(super) struct Root {
    path: PathBuf,
    fd: OwnedFd,
    /// The current parent directory. It is cached because most entries have the same parent as the
    /// one before.
    current: Option<Rc<Directory>>,
    /// The path of `current` as the archive spells it. It is cleared when that path may no longer
    /// resolve to `current`.
    archive_path: Option<PathBuf>,
    /// The number of implied directories that were created since the caller last took this count.
    pub implied: u64,
}

pub(super) struct Directory {
    /// Relative to the root, without symlinks.
    pub path: PathBuf,
    fd: OwnedFd,
    /// The original mtime, which is restored after entries were created in the directory.
    mtime: (i64, u32),
}

impl Directory {
    fn new(path: PathBuf, fd: OwnedFd) -> io::Result<Self> {
        let stat = fs::fstat(&fd)?;
        Ok(Self {
            path,
            fd,
            mtime: (stat.st_mtime, stat.st_mtime_nsec as u32),
        })
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    fn restore_mtime(&self) -> io::Result<()> {
        set_mtime(self.fd(), OsStr::new("."), self.mtime)
    }

    /// Opens a subdirectory, and creates it if the layer has no entry for it so far.
    fn child(&self, name: &OsStr, implied: &mut u64) -> io::Result<Self> {
        let is_missing = file_type(self.fd(), name).is_none();
        let is_whiteout = is_whiteout(self.fd(), name);
        if is_whiteout {
            fs::unlinkat(self.fd(), name, AtFlags::empty())?;
        }
        if is_whiteout || is_missing {
            *implied += 1;
            fs::mkdirat(self.fd(), name, DEFAULT_MODE)?;
            fs::chmodat(self.fd(), name, DEFAULT_MODE, AtFlags::empty())?;
            if is_whiteout {
                // The whiteout hid the lower layers' content, so the new directory must hide it
                // too.
                set_marker_xattr(self.fd(), name, OPAQUE_XATTR)?;
            } else {
                // The mark lets the directory inherit its mode from the lower layers later. Only
                // the root user may set the mark. Without it, the directory keeps the default mode.
                let _ = set_marker_xattr(self.fd(), name, IMPLIED_XATTR);
            }
            self.restore_mtime()?;
        }
        Self::new(self.path.join(name), open_child(self.fd(), name)?)
    }
}

impl Root {
    pub fn open(path: &Path) -> io::Result<Self> {
        let fd = fs::open(path, DIRECTORY, Mode::empty())?;
        fs::fchmod(&fd, DEFAULT_MODE)?;
        Ok(Self {
            path: path.to_owned(),
            fd,
            current: None,
            archive_path: None,
            implied: 0,
        })
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    pub fn absolute(&self, resolved: &Path) -> PathBuf {
        self.path.join(resolved)
    }

    pub fn resolve(&self, archive_path: &Path) -> io::Result<PathBuf> {
        rooted::resolve(archive_path, |path| {
            let target = fs::readlinkat(&self.fd, path, Vec::new())?;
            Ok(OsString::from(OsStr::from_bytes(target.as_bytes())).into())
        })
    }

    /// Opens the parent directory `archive_path`, and creates it if necessary. The path must
    /// already be normalized by `rooted::clean`.
    pub fn enter(&mut self, archive_path: &Path) -> io::Result<Rc<Directory>> {
        if let Some(current) = &self.current
            && self.archive_path.as_deref() == Some(archive_path)
        {
            return Ok(current.clone());
        }
        self.leave()?;
        let no_escape = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let directory =
            match fs::openat2(&self.fd, archive_path, DIRECTORY, Mode::empty(), no_escape) {
                Ok(fd) => Directory::new(archive_path.to_owned(), fd)?,
                Err(Errno::NAMETOOLONG) => return Err(Errno::NAMETOOLONG.into()),
                // The path has a symlink or a missing directory, so walk it one name at a time.
                Err(_) => {
                    let mut reached = Directory::new(PathBuf::new(), self.fd.try_clone()?)?;
                    let resolved = self.resolve(archive_path)?;
                    for name in resolved.iter() {
                        reached = reached.child(name, &mut self.implied)?;
                    }
                    reached
                }
            };
        self.archive_path = Some(archive_path.to_owned());
        let directory = Rc::new(directory);
        self.current = Some(Rc::clone(&directory));
        Ok(directory)
    }

    /// Drops the cached resolution. Call it whenever an entry is removed or a symlink created.
    pub fn invalidate(&mut self) {
        self.archive_path = None;
    }

    /// Restores the mtime of the current directory, and closes it.
    pub fn leave(&mut self) -> io::Result<()> {
        self.current
            .take()
            .map_or(Ok(()), |directory| directory.restore_mtime())
    }
}

pub(super) fn file_type(at: BorrowedFd<'_>, name: &OsStr) -> Option<FileType> {
    let stat = fs::statat(at, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    Some(FileType::from_raw_mode(stat.st_mode))
}

pub(super) fn is_whiteout(at: BorrowedFd<'_>, name: &OsStr) -> bool {
    fs::statat(at, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|stat| {
        FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == 0
    })
}

pub(super) fn open_child(at: BorrowedFd<'_>, name: &OsStr) -> io::Result<OwnedFd> {
    Ok(fs::openat(at, name, DIRECTORY, Mode::empty())?)
}

/// Sets the extended attribute `attribute` on the subdirectory `directory` of `at`.
pub(super) fn set_marker_xattr(
    at: BorrowedFd<'_>,
    directory: &OsStr,
    attribute: &str,
) -> io::Result<()> {
    Ok(fs::fsetxattr(
        open_child(at, directory)?,
        attribute,
        b"y",
        fs::XattrFlags::empty(),
    )?)
}

pub(super) fn set_mtime(
    at: BorrowedFd<'_>,
    name: &OsStr,
    (seconds, nanoseconds): (i64, u32),
) -> io::Result<()> {
    let time = Timespec {
        tv_sec: seconds,
        tv_nsec: nanoseconds.into(),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(fs::utimensat(at, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
