//! Appends to the audit log's file, rotates it when it is full, and deletes the oldest rotated files.
//!
//! Follows upstream's log backend (lumberjack): `audit.log` is renamed to `audit-2026-01-01T00-00-00.000.log`. Only the owner can
//! read the files.

use super::AuditLog;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The current log file, and the settings for rotating it.
pub(crate) struct Rotating {
    path: PathBuf,
    max_bytes: u64,
    /// The number of rotated files to keep.
    max_backups: usize,
    file: BufWriter<File>,
    size: u64,
    /// The timestamp in the name of the last rotated file, in milliseconds. The next name must have a later one.
    last_rotation_ms: i64,
}

impl Rotating {
    pub(crate) fn open(log: &AuditLog) -> io::Result<Self> {
        let file = open_for_append(&log.path)?;
        Ok(Self {
            size: file.metadata()?.len(),
            path: log.path.clone(),
            max_bytes: log.max_bytes.max(1),
            max_backups: log.backups,
            file: BufWriter::with_capacity(64 * 1024, file),
            last_rotation_ms: 0,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Appends one line, after rotating the file if the line does not fit.
    pub(crate) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let length = line.len() as u64;
        if self.size > 0 && self.size + length > self.max_bytes {
            self.rotate()?;
        }
        self.file.write_all(line)?;
        self.size += length;
        Ok(())
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.file.flush()?;
        let now = caravel_host::clock::machine_now().as_millisecond();
        let earliest_ms = now.max(self.last_rotation_ms + 1);
        let (rotation_ms, rotated) = unused_name(&self.path, earliest_ms)?;
        caravel_host::files::rename(&self.path, rotated)?;
        self.last_rotation_ms = rotation_ms;
        let file = open_for_append(&self.path)?;
        self.file = BufWriter::with_capacity(64 * 1024, file);
        self.size = 0;
        let newest_first = self.list_backups()?.into_iter().rev();
        for surplus in newest_first.skip(self.max_backups) {
            std::fs::remove_file(surplus)?;
        }
        Ok(())
    }

    /// The rotated files, oldest first. Their names sort by time.
    fn list_backups(&self) -> io::Result<Vec<PathBuf>> {
        let (stem, extension) = stem_and_extension(&self.path);
        let mut found = Vec::new();
        for entry in std::fs::read_dir(directory(&self.path))? {
            let entry = entry?;
            let name = entry.file_name();
            let Some(name) = name.to_str() else { continue };
            let time = name
                .strip_prefix(stem.as_str())
                .and_then(|rest| rest.strip_prefix('-'))
                .and_then(|rest| rest.strip_suffix(extension.as_str()));
            if time.is_some_and(is_time) {
                found.push(entry.path());
            }
        }
        found.sort();
        Ok(found)
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

fn directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Splits a file name such as `audit.log` into `audit` and `.log`.
fn stem_and_extension(path: &Path) -> (String, String) {
    let text = |part: Option<&std::ffi::OsStr>| {
        part.map(|part| part.to_string_lossy().into_owned())
            .unwrap_or_default()
    };
    let extension = match text(path.extension()) {
        extension if extension.is_empty() => extension,
        extension => format!(".{extension}"),
    };
    (text(path.file_stem()), extension)
}

/// Finds an unused name for a rotated file, trying each millisecond from `at` on. Returns the
/// millisecond that is in the name, and the path.
fn unused_name(path: &Path, mut at: i64) -> io::Result<(i64, PathBuf)> {
    let (stem, extension) = stem_and_extension(path);
    loop {
        let time = jiff::Timestamp::from_millisecond(at)
            .map_err(io::Error::other)?
            .strftime("%Y-%m-%dT%H-%M-%S.%3f");
        let rotated = directory(path).join(format!("{stem}-{time}{extension}"));
        if !rotated.try_exists()? {
            return Ok((at, rotated));
        }
        at += 1;
    }
}

/// Whether `text` looks like the timestamp in the name of a rotated file.
fn is_time(text: &str) -> bool {
    let shape = "0000-00-00T00-00-00.000";
    text.len() == shape.len()
        && text
            .bytes()
            .zip(shape.bytes())
            .all(|(found, wanted)| match wanted {
                b'0' => found.is_ascii_digit(),
                other => found == other,
            })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn file_names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn full_files_are_rotated_and_the_oldest_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        std::fs::write(dir.path().join("audit-of-another.log"), "mine").unwrap();
        let log = AuditLog {
            path: path.clone(),
            max_bytes: 25,
            backups: 2,
            policy: None,
        };
        let mut file = Rotating::open(&log).unwrap();
        for line in 0..9 {
            file.write(format!("line {line:04}\n").as_bytes()).unwrap();
        }
        file.flush().unwrap();
        // Each file has two lines. Lines 0 to 3 were deleted, 4 to 7 are in rotated files, and 8 is in the current one.
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "line 0008\n");
        // The directory has two rotated files, the unrelated file and the current file.
        let names = file_names(dir.path());
        assert_eq!(names.len(), 4, "{names:?}");
        let rotated = std::fs::read_to_string(dir.path().join(&names[0])).unwrap();
        assert_eq!(rotated, "line 0004\nline 0005\n");
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        // After a restart the same file is continued, and a line larger than the limit is still written.
        let mut file = Rotating::open(&log).unwrap();
        file.write(&[b'x'; 100]).unwrap();
        file.write(b"y\n").unwrap();
        file.flush().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "y\n");
    }

    #[test]
    fn a_missing_directory_is_an_error() {
        let log = AuditLog {
            path: "/nowhere/at/all/audit.log".into(),
            max_bytes: 1,
            backups: 1,
            policy: None,
        };
        assert!(Rotating::open(&log).is_err());
    }
}
