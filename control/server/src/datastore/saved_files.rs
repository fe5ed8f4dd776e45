//! Keeps a copy of a small directory in memory, so that a failed restore can put back the
//! encryption keys and the files that identify this server as a cluster member.

use anyhow::{Context as _, Result};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// The size of the largest file that is copied. A restore changes only keys and certificates, which
/// are far smaller.
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(PartialEq)]
enum Entry {
    Directory {
        mode: u32,
    },
    File {
        mode: u32,
        bytes: Vec<u8>,
    },
    /// Anything else, such as a large file. Its content is not saved, and it is left alone.
    Other,
}

pub(super) struct SavedFiles {
    dir: PathBuf,
    /// The directories above `dir` that do not exist, the deepest first.
    missing: Vec<PathBuf>,
    entries: BTreeMap<PathBuf, Entry>,
}

impl SavedFiles {
    /// Copies `dir` into memory. The directory need not exist.
    pub fn read(dir: &Path) -> Result<Self> {
        let mut entries = BTreeMap::new();
        walk(dir, &mut entries).with_context(|| format!("read {}", dir.display()))?;
        let missing = dir.ancestors().skip(1).take_while(|above| !above.exists());
        Ok(Self {
            dir: dir.to_owned(),
            missing: missing.map(Path::to_owned).collect(),
            entries,
        })
    }

    /// Returns the directory to its saved state, and removes what was added since. This writes only
    /// what differs, so it succeeds on a read-only directory that has not changed.
    pub fn put_back(&self) -> Result<()> {
        let now = Self::read(&self.dir)?.entries;
        let putting_back = |path: &Path| format!("put {} back", path.display());
        for (path, entry) in &self.entries {
            match entry {
                _ if now.get(path) == Some(entry) => Ok(()),
                Entry::Directory { mode } => {
                    DirBuilder::new().recursive(true).mode(*mode).create(path)
                }
                Entry::File { mode, bytes } => caravel_host::files::replace(path, bytes, *mode),
                Entry::Other => Ok(()),
            }
            .with_context(|| putting_back(path))?;
        }
        for (path, entry) in now.iter().rev() {
            match entry {
                _ if self.entries.contains_key(path) => Ok(()),
                Entry::Directory { .. } => fs::remove_dir(path),
                Entry::File { .. } | Entry::Other => fs::remove_file(path),
            }
            .with_context(|| putting_back(path))?;
        }
        for above in &self.missing {
            // Ignore errors: this parent may never have been created, or may now also contain the
            // data directory.
            _ = fs::remove_dir(above);
        }
        Ok(())
    }
}

fn walk(path: &Path, entries: &mut BTreeMap<PathBuf, Entry>) -> io::Result<()> {
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        metadata => metadata?,
    };
    let mode = metadata.mode() & 0o7777;
    // A symlink to a directory is followed only at the top, where `entries` is still empty, because
    // symlinks may form a loop.
    if metadata.is_dir() && (entries.is_empty() || !path.is_symlink()) {
        entries.insert(path.to_owned(), Entry::Directory { mode });
        return match fs::read_dir(path) {
            // Skip a directory that this user cannot read, such as `lost+found`.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            children => children?.try_for_each(|child| walk(&child?.path(), entries)),
        };
    }
    let entry = if metadata.is_file() && metadata.len() <= MAX_FILE_BYTES {
        let bytes = fs::read(path)?;
        Entry::File { mode, bytes }
    } else {
        Entry::Other
    };
    entries.insert(path.to_owned(), entry);
    Ok(())
}
