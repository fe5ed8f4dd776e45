//! Resolves paths as if a layer's root were `/`: neither `..` nor a symlink leads above it.

use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};

use rustix::io::Errno;

/// The most components in a path, including those of its symlinks. This also breaks symlink loops.
const MAX_STEPS: usize = 4096;

/// Removes `.`, `..` and a leading `/` lexically, without resolving symlinks.
pub(crate) fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => cleaned.push(name),
            Component::ParentDir => _ = cleaned.pop(),
            _ => {}
        }
    }
    cleaned
}

/// Resolves `archive_path` to a relative path without symlinks. The path need not exist.
/// `read_link` is called only with paths whose parent is already resolved.
pub(crate) fn resolve(
    archive_path: &Path,
    read_link: impl Fn(&Path) -> io::Result<PathBuf>,
) -> io::Result<PathBuf> {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let mut pending = reversed(archive_path);
    let mut resolved = PathBuf::new();
    for _ in 0..MAX_STEPS {
        let Some(name) = pending.pop() else {
            return Ok(resolved);
        };
        match name.as_encoded_bytes() {
            b"/" => resolved.clear(),
            b"." => {}
            b".." => _ = resolved.pop(),
            _ => {
                resolved.push(name);
                match read_link(&resolved) {
                    Ok(target) => {
                        resolved.pop();
                        pending.extend(reversed(&target));
                    }
                    Err(error) => match Errno::from_io_error(&error) {
                        // The path is not a symlink, or does not exist.
                        Some(Errno::INVAL | Errno::NOENT | Errno::NOTDIR) => {}
                        _ => return Err(error),
                    },
                }
                if pending.len() > MAX_STEPS {
                    break;
                }
            }
        }
    }
    Err(Errno::LOOP.into())
}
