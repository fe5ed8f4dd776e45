//! Removes a directory tree. A file system that is mounted in the tree stays untouched, and makes
//! the removal fail with `ResourceBusy`.

use std::ffi::{CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, unlinkat};
use rustix::io::Errno;

use crate::walk::{open_directory, walk};

/// The limit on passes over the tree. One pass is not always enough: some file systems skip entries
/// of a directory that shrinks while it is listed, and a process may still be writing.
const MAX_PASSES: usize = 64;

/// Removes a file, a symlink, or a directory with its contents. It succeeds if the path does not exist.
///
/// # Errors
/// If an entry cannot be removed, the other entries are still removed, and the first error is
/// returned. The error is `ResourceBusy` if `path` or something in it is a mount point.
pub fn remove(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    match File::open(Path::new(".").join(parent)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(directory) => remove_at(directory, name),
    }
}

/// Like [`remove`], for the entry `name` of an open directory.
///
/// # Errors
/// As [`remove`].
pub fn remove_at(parent: impl AsFd, name: &OsStr) -> io::Result<()> {
    let (parent, name) = (parent.as_fd(), CString::new(name.as_bytes())?);
    if matches!(name.to_bytes(), b"." | b"..") || name.to_bytes().contains(&b'/') {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // `open_directory` follows no symlink, and fails with `XDEV` at a mount point.
    let flags = match open_directory(parent, &name) {
        Ok(directory) => {
            empty(directory)?;
            AtFlags::REMOVEDIR
        }
        Err(Errno::NOTDIR | Errno::LOOP | Errno::NOENT) => AtFlags::empty(),
        Err(Errno::XDEV) => return Err(Errno::BUSY.into()),
        Err(errno) => return Err(errno.into()),
    };
    match unlinkat(parent, &name, flags) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Removes the contents of an open directory, which may itself be a mount point.
///
/// # Errors
/// As [`remove`].
pub fn empty(directory: impl AsFd) -> io::Result<()> {
    for _ in 0..MAX_PASSES {
        let (mut progress, mut failure) = (false, None);
        // `walk` visits a directory after its children.
        walk(&directory, |entry| {
            let flags = match entry.file_type() {
                FileType::Directory => AtFlags::REMOVEDIR,
                _ => AtFlags::empty(),
            };
            match unlinkat(entry.parent, entry.name, flags) {
                Ok(()) | Err(Errno::NOENT) => progress = true,
                Err(errno) => failure = failure.or(Some(errno)),
            }
            Ok(())
        })?;
        if !progress {
            return failure.map_or(Ok(()), |errno| Err(errno.into()));
        }
    }
    Err(Errno::NOTEMPTY.into())
}
