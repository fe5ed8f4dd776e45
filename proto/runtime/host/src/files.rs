//! Replaces files atomically: a reader sees the old content or all of the new. Every function here blocks.
//!
//! The new content is written to a temporary file, `.caravel-*.part`, in the target's directory,
//! which must exist. The temporary file is always newly created, so no link is followed and no two
//! writers share it. It is removed after an error. If a crash leaves it behind, it is removed when
//! the same target is replaced an hour or more later. Code that scans a directory can skip such
//! files with [`is_temporary`].
//!
//! As with `open`, the umask applies to `mode`. Set an exact mode or another owner through [`Replacement::file`].

use std::ffi::OsStr;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::per_host::is_simulated;
use crate::{clock, random};

const PREFIX: &str = ".caravel-";
const SUFFIX: &str = ".part";
/// This many characters of the target's name fit into the temporary name, even at four bytes each.
const MAX_NAME_CHARS: usize = 56;
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// Replaces or creates `path`. Once this returns, the new content survives a power failure.
pub fn replace(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    let mut replacement = Replacement::new(path, mode)?;
    replacement.write_all(bytes.as_ref())?;
    replacement.commit()
}

/// As [`replace`], but without `fsync`, so a power failure may leave the old content or an empty
/// file. This function works in processes whose seccomp filter forbids `fsync`, such as the API
/// load balancer.
pub fn replace_unflushed(
    path: impl AsRef<Path>,
    bytes: impl AsRef<[u8]>,
    mode: u32,
) -> io::Result<()> {
    let mut replacement = Replacement::new(path, mode)?;
    replacement.write_all(bytes.as_ref())?;
    replacement.commit_unflushed()
}

/// Moves a file, link or directory, and flushes nothing.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    fs::rename(from, to)
}

/// Makes the creations, renames and removals in `directory` durable.
pub fn flush_directory(directory: impl AsRef<Path>) -> io::Result<()> {
    use ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match File::open(directory).and_then(|directory| flush(&directory)) {
        // Some file systems cannot flush a directory, and a user may write to a directory that they cannot open.
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported | PermissionDenied) => {
            Ok(())
        }
        result => result,
    }
}

/// Whether a directory entry of this name is an unfinished replacement.
pub fn is_temporary(name: impl AsRef<OsStr>) -> bool {
    let name = name.as_ref().to_string_lossy();
    name.starts_with(PREFIX) && name.ends_with(SUFFIX)
}

/// Whether a replacement of `path` is running, or was interrupted.
pub fn is_unfinished(path: &Path) -> bool {
    default_temporary_path(path).exists()
}

/// Removes `path`, and the temporary file that an interrupted replacement may have left.
pub fn remove(path: &Path) -> io::Result<()> {
    // Usually there is no leftover.
    _ = fs::remove_file(default_temporary_path(path));
    fs::remove_file(path)
}

/// A file's new content, written piece by piece and unbuffered. Dropping it without a commit leaves the old content.
#[derive(Debug)]
pub struct Replacement {
    temporary: Temporary,
    file: File,
    target: PathBuf,
}

impl Replacement {
    pub fn new(path: impl AsRef<Path>, mode: u32) -> io::Result<Self> {
        let target = path.as_ref().to_owned();
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(mode);
        // Try a predictable name first. If it exists, a crash may have left it, and only then is
        // the directory scanned for abandoned files.
        let mut path = default_temporary_path(&target);
        let file = match options.open(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                remove_abandoned(&directory_of(&target));
                path.set_file_name(format!("{PREFIX}{}{SUFFIX}", random::uuid()));
                options.open(&path)
            }
            opened => opened,
        }?;
        let temporary = Temporary(Some(path));
        Ok(Self {
            temporary,
            file,
            target,
        })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Flushes the content, renames it into place, and flushes the directory.
    pub fn commit(self) -> io::Result<()> {
        let directory = directory_of(&self.target);
        self.commit_content()?;
        flush_directory(directory)
    }

    /// Like [`Self::commit`], but does not flush the directory. A power failure may then bring back
    /// the old content, but never leaves partial new content.
    pub fn commit_content(self) -> io::Result<()> {
        flush(&self.file)?;
        self.commit_unflushed()
    }

    pub fn commit_unflushed(mut self) -> io::Result<()> {
        let path = self.temporary.0.take().unwrap_or_default();
        // After a long pause, another writer may have removed this temporary file as abandoned, and
        // a third writer may be using its name.
        if fs::symlink_metadata(&path)?.ino() != self.file.metadata()?.ino() {
            return Err(ErrorKind::NotFound.into());
        }
        // Close the file first. It may be a program, which cannot be executed while it is open for
        // writing.
        drop(self.file);
        fs::rename(&path, &self.target).inspect_err(|_| _ = fs::remove_file(&path))
    }
}

impl Write for Replacement {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Removes the file when dropped, unless a commit has taken the path.
#[derive(Debug)]
struct Temporary(Option<PathBuf>);

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            _ = fs::remove_file(path);
        }
    }
}

/// Unlike `Path::parent`, this returns `.` for a bare file name.
fn directory_of(target: &Path) -> PathBuf {
    target.with_file_name(".")
}

fn default_temporary_path(target: &Path) -> PathBuf {
    let name = target.file_name().unwrap_or_default().to_string_lossy();
    target.with_file_name(format!("{PREFIX}{name:.MAX_NAME_CHARS$}{SUFFIX}"))
}

/// Removes the temporary files that nobody has written to for an hour. Replacing the same target
/// again does this too. So only a directory in which no target is replaced twice needs an explicit
/// call.
pub fn remove_abandoned(directory: &Path) {
    let is_abandoned = |metadata: Metadata| {
        let modified = metadata.modified();
        modified.is_ok_and(|time| clock::distance(time, clock::kernel()) > ABANDONED_AFTER)
    };
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if is_temporary(entry.file_name()) && entry.metadata().is_ok_and(is_abandoned) {
            // A failure is harmless, because the leftover only takes up disk space.
            _ = fs::remove_file(entry.path());
        }
    }
}

fn flush(file: &File) -> io::Result<()> {
    if is_simulated() {
        return Ok(());
    }
    file.sync_all()
}

#[cfg(test)]
mod tests;
