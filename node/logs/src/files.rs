//! Names, lists, moves and shortens container log files. A *live* file is
//! below `/var/log/pods`, and a *kept* file has been moved to the node's log archive.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use jiff::Timestamp;

/// The suffix of a file that is being written.
pub(crate) const PARTIAL_SUFFIX: &str = ".part";

/// One file of a container's CRI log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogName {
    /// When the container last wrote to the file.
    pub last_written: Timestamp,
    pub container: String,
    /// The container's restart count.
    pub restart: u32,
    /// The file's name below `/var/log/pods`, such as `3.log`, with a suffix if it was rotated.
    original: String,
}

impl LogName {
    fn new(container: &str, last_written: Timestamp, original: &str) -> Option<Self> {
        Some(Self {
            last_written,
            container: container.to_owned(),
            restart: original.split_once(".log")?.0.parse().ok()?,
            original: original.to_owned(),
        })
    }

    /// The file's name in the archive: `CONTAINER.NANOSECONDS.ORIGINAL`. The time distinguishes the
    /// runs of a static pod, which may come back with the same UID.
    pub fn archive_name(&self) -> String {
        let last_written = self.last_written.as_nanosecond();
        format!("{}.{last_written}.{}", self.container, self.original)
    }

    pub fn parse_kept(name: &str) -> Option<Self> {
        if name.ends_with(PARTIAL_SUFFIX) {
            return None;
        }
        let (container, rest) = name.split_once('.')?;
        let (last_written, original) = rest.split_once('.')?;
        let last_written =
            Timestamp::from_nanosecond(last_written.parse::<i64>().ok()?.into()).ok()?;
        Self::new(container, last_written, original)
    }
}

pub(crate) struct LiveFile {
    pub name: LogName,
    pub path: PathBuf,
    pub metadata: fs::Metadata,
}

pub(crate) fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// The logs in a pod's directory below `/var/log/pods`, oldest first. Symbolic links and empty
/// files are left out.
pub(crate) fn list_live(directory: &Path) -> Vec<LiveFile> {
    let live_file = |container: &fs::DirEntry, entry: fs::DirEntry| {
        let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        let name = LogName::new(
            container.file_name().to_str()?,
            metadata.modified().ok()?.try_into().ok()?,
            entry.file_name().to_str()?,
        )?;
        let path = entry.path();
        Some(LiveFile {
            name,
            path,
            metadata,
        })
    };
    let mut files = Vec::new();
    for container in
        entries(directory).filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
    {
        files.extend(entries(&container.path()).filter_map(|entry| live_file(&container, entry)));
    }
    files.retain(|file| file.metadata.len() > 0);
    files.sort_by(|one, other| one.name.cmp(&other.name));
    files
}

/// Moves at most the last `max_bytes` of `from` to `to`, starting at a line boundary, and returns
/// the new size. `kept_at` becomes the modification time. If the file had to be copied, the caller
/// must delete `from`.
pub(crate) fn move_tail(
    from: &Path,
    to: &Path,
    max_bytes: u64,
    kept_at: Timestamp,
) -> io::Result<u64> {
    let source = File::open(from)?;
    let size = source.metadata()?.len();
    if size <= max_bytes && caravel_host::files::rename(from, to).is_ok() {
        source.set_modified(kept_at.into())?;
        return Ok(size);
    }
    let mut source = BufReader::new(source);
    if size > max_bytes {
        // Start one byte early, so that a line that begins exactly at the limit is kept.
        source.seek(SeekFrom::Start(size - max_bytes - 1))?;
        source.skip_until(b'\n')?;
    }
    replace(to, |file| {
        let size = io::copy(&mut source, file)?;
        file.set_modified(kept_at.into())?;
        Ok(size)
    })
}

/// Replaces a file atomically. Nothing is flushed, so a power failure may lose kept logs.
pub(crate) fn replace<T>(
    path: &Path,
    write: impl FnOnce(&mut &File) -> io::Result<T>,
) -> io::Result<T> {
    let new = caravel_host::files::Replacement::new(path, 0o600)?;
    let value = write(&mut new.file())?;
    new.commit_unflushed()?;
    Ok(value)
}
