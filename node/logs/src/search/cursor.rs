//! Reads one CRI log file backwards, one block at a time. The file is closed between blocks, so a
//! search can cover thousands of files.
//!
//! Timestamps in a file are assumed to increase. If the node's clock was set back, a time range can miss lines.

use std::fs::{self, File};
use std::os::unix::fs::{DirEntryExt as _, FileExt as _, MetadataExt as _};
use std::path::PathBuf;

use caravel_runtime::logs::line::{self, Line};
use jiff::{SignedDuration, Timestamp};

use crate::files::{self, LogName};

/// A block is several times the longest line that a shim, the process that supervises a container,
/// writes.
const BLOCK_BYTES: u64 = 64 << 10;
/// The tolerance on a file's modification time, which comes from a coarser clock than the timestamps of its lines.
const MTIME_TOLERANCE: SignedDuration = SignedDuration::from_secs(1);

pub(super) struct Cursor {
    pub name: LogName,
    path: PathBuf,
    /// The path that the file gets if it is moved to the node's log archive during the search.
    archive_path: PathBuf,
    inode: u64,
    size: u64,
    /// The bytes before this offset are unread.
    end: u64,
    /// The start of the searched time range.
    since: Timestamp,
    /// No unread line in the time range is newer than this.
    unread_until: Timestamp,
    /// Whether the file may end with lines that are newer than `unread_until`. If so, the first
    /// read seeks back past those lines.
    must_seek: bool,
}

impl Cursor {
    pub fn new(
        name: LogName,
        path: PathBuf,
        archive_path: PathBuf,
        metadata: &fs::Metadata,
    ) -> Self {
        Self {
            unread_until: name
                .last_written
                .checked_add(MTIME_TOLERANCE)
                .unwrap_or(Timestamp::MAX),
            name,
            path,
            archive_path,
            inode: metadata.ino(),
            size: metadata.len(),
            end: metadata.len(),
            since: Timestamp::MIN,
            must_seek: false,
        }
    }

    /// Limits the search to a time range.
    pub fn restrict(&mut self, since: Timestamp, until: Timestamp) {
        self.since = since;
        self.must_seek = until < self.unread_until;
        self.unread_until = self.unread_until.min(until);
    }

    /// The latest possible time of an unread line, or `None` once the time range has been read.
    pub fn unread_until(&self) -> Option<Timestamp> {
        (self.end > 0 && self.unread_until >= self.since).then_some(self.unread_until)
    }

    /// Opens the file, even if it was rotated or moved to the archive since it was listed.
    fn open(&self) -> Option<File> {
        let open = |path: &PathBuf, is_same: &dyn Fn(fs::Metadata) -> bool| {
            let file = File::open(path).ok()?;
            file.metadata().is_ok_and(is_same).then_some(file)
        };
        let by_inode = |path: &PathBuf| open(path, &|metadata| metadata.ino() == self.inode);
        let rotated = || {
            let mut siblings = files::entries(self.path.parent()?);
            by_inode(&siblings.find(|entry| entry.ino() == self.inode)?.path())
        };
        // The archived file may be a copy with another inode, so it is recognized by its size.
        by_inode(&self.path)
            .or_else(|| open(&self.archive_path, &|metadata| metadata.len() == self.size))
            .or_else(rotated)
    }

    /// Reads one block, and calls `visit` for each line, newest first. The second argument of
    /// `visit` is the start of the time range. Reading stops early if `visit` returns false.
    ///
    /// Returns the number of bytes consumed. A file that was deleted in the meantime counts as
    /// finished.
    pub fn read_block(&mut self, visit: &mut dyn FnMut(&Line<'_>, Timestamp) -> bool) -> u64 {
        let block = self.open().and_then(|file| {
            if std::mem::take(&mut self.must_seek) {
                self.seek(&file);
            }
            read(&file, self.end.saturating_sub(BLOCK_BYTES), self.end)
        });
        let Some(block) = block else {
            self.end = 0;
            return 0;
        };
        let end = self.end;
        let start = end - block.len() as u64;
        // The bytes after the last newline are a line that is still being written. The bytes before
        // the first newline are the end of a line that is read with the next block.
        let mut lines = block.rsplit(|byte| *byte == b'\n').peekable();
        let mut position = end - lines.next().map_or(0, <[u8]>::len) as u64;
        let mut oldest = None;
        while let Some(raw) = lines.next() {
            if start > 0 && lines.peek().is_none() {
                break;
            }
            position -= raw.len() as u64 + 1;
            if let Some(line) = line::parse(raw) {
                oldest = Some(line.timestamp);
                if !visit(&line, self.since) {
                    break;
                }
            }
        }
        // Skip a block that has no complete line. A shim never writes a line that long.
        self.end = if position < end { position } else { start };
        if let Some(time) = oldest.and_then(|text| text.parse().ok()) {
            self.unread_until = self.unread_until.min(time);
        }
        end - self.end
    }

    /// Bisects the file, and moves `end` to within a block of the last line that is not newer than
    /// `unread_until`.
    fn seek(&mut self, file: &File) {
        let mut low = 0;
        while self.end - low > BLOCK_BYTES {
            let middle = low + (self.end - low) / 2;
            match first_line(file, middle, self.end) {
                Some((offset, time)) if time > self.unread_until => self.end = offset,
                _ => low = middle,
            }
        }
    }
}

fn read(file: &File, start: u64, end: u64) -> Option<Vec<u8>> {
    let mut block = vec![0; usize::try_from(end - start).ok()?];
    file.read_exact_at(&mut block, start).ok()?;
    Some(block)
}

/// The offset and the time of the first line that starts after `start`.
fn first_line(file: &File, start: u64, end: u64) -> Option<(u64, Timestamp)> {
    let block = read(file, start, end.min(start + BLOCK_BYTES / 2))?;
    let mut lines = block.split(|byte| *byte == b'\n');
    let offset = start + lines.next()?.len() as u64 + 1;
    Some((offset, line::parse(lines.next()?)?.timestamp.parse().ok()?))
}
