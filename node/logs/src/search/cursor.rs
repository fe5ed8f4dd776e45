//! Reads one CRI log file backwards, one block at a time. The file is closed between blocks, so a
//! search can cover thousands of files.
//!
//! Timestamps in a file are assumed to increase. If the node's clock was set back, a time range can
//! miss lines.

use std::fs::{self, File};
use std::os::unix::fs::{DirEntryExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use caravel_runtime::logs::line::{self, Line};
use jiff::{SignedDuration, Timestamp};

use crate::files::{self, LogName};

/// A block is several times the longest line that the container runtime writes.
const BLOCK_BYTES: u64 = 64 << 10;
/// The tolerance on a file's modification time, which comes from a coarser clock than the
/// timestamps of its lines.
const MTIME_TOLERANCE: SignedDuration = SignedDuration::from_secs(1);

pub(super) struct Cursor {
    pub name: LogName,
    path: PathBuf,
    /// The path that the file gets if it is moved to the node's log archive during the search.
    archive_path: PathBuf,
    inode: u64,
    size: u64,
    /// The bytes before this offset are unread.
    unread_end: u64,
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
            unread_end: metadata.len(),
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
        let is_finished = self.unread_end == 0 || self.unread_until < self.since;
        if is_finished {
            None
        } else {
            Some(self.unread_until)
        }
    }

    /// Opens the file, even if it was rotated or moved to the archive since it was listed.
    fn open(&self) -> Option<File> {
        self.open_if_same_inode(&self.path)
            .or_else(|| self.open_archived())
            .or_else(|| self.open_rotated())
    }

    fn open_if_same_inode(&self, path: &Path) -> Option<File> {
        let file = File::open(path).ok()?;
        let inode = file.metadata().ok()?.ino();
        (inode == self.inode).then_some(file)
    }

    /// The archived file may be a copy with another inode, so it is recognized by its size.
    fn open_archived(&self) -> Option<File> {
        let file = File::open(&self.archive_path).ok()?;
        let size = file.metadata().ok()?.len();
        (size == self.size).then_some(file)
    }

    /// A rotated file has a new name in the same directory.
    fn open_rotated(&self) -> Option<File> {
        let mut siblings = files::entries(self.path.parent()?);
        let renamed = siblings.find(|entry| entry.ino() == self.inode)?;
        self.open_if_same_inode(&renamed.path())
    }

    /// Reads one block, and calls `visit` for each line, newest first. The second argument of
    /// `visit` is the start of the time range. Reading stops early if `visit` returns false.
    ///
    /// Returns the number of bytes consumed. A file that was deleted in the meantime counts as
    /// finished.
    pub fn read_block(&mut self, visit: &mut dyn FnMut(&Line<'_>, Timestamp) -> bool) -> u64 {
        let Some(block) = self.last_unread_block() else {
            self.unread_end = 0;
            return 0;
        };
        let block_end = self.unread_end;
        let block_start = block_end - block.len() as u64;
        // Split the block from its end. The block `ne\ntwo\nthree\nfo` has these pieces:
        //
        //   `fo`            is incomplete, and is skipped
        //   `three`, `two`  are visited, in this order
        //   `ne`            may be the end of a longer line, and is left for the next block
        let mut pieces = block.rsplit(|byte| *byte == b'\n').peekable();
        let incomplete_bytes = pieces.next().unwrap_or_default().len() as u64;
        let mut consumed_from = block_end - incomplete_bytes;
        let mut oldest_timestamp = None;
        while let Some(piece) = pieces.next() {
            let may_begin_before_block = block_start > 0 && pieces.peek().is_none();
            if may_begin_before_block {
                break;
            }
            consumed_from -= piece.len() as u64 + 1;
            if let Some(line) = line::parse(piece) {
                oldest_timestamp = Some(line.timestamp);
                let wants_more = visit(&line, self.since);
                if !wants_more {
                    break;
                }
            }
        }
        if consumed_from == block_end {
            // One line fills the block. The runtime never writes a line that long, so skip it.
            consumed_from = block_start;
        }
        self.unread_end = consumed_from;
        if let Some(time) = oldest_timestamp.and_then(|text| text.parse().ok()) {
            self.unread_until = self.unread_until.min(time);
        }
        block_end - consumed_from
    }

    /// Reads the block that ends at `unread_end`, after seeking if that is due.
    fn last_unread_block(&mut self) -> Option<Vec<u8>> {
        let file = self.open()?;
        if self.must_seek {
            self.must_seek = false;
            self.seek(&file);
        }
        read(
            &file,
            self.unread_end.saturating_sub(BLOCK_BYTES),
            self.unread_end,
        )
    }

    /// Bisects the file, and moves `unread_end` to within a block of the last line that is not
    /// newer than `unread_until`.
    fn seek(&mut self, file: &File) {
        let mut low = 0;
        while self.unread_end - low > BLOCK_BYTES {
            let middle = low + (self.unread_end - low) / 2;
            match first_line(file, middle, self.unread_end) {
                // This line and all later ones are too new.
                Some((offset, time)) if time > self.unread_until => self.unread_end = offset,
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
    let mut pieces = block.split(|byte| *byte == b'\n');
    let rest_of_previous_line = pieces.next()?;
    let offset = start + rest_of_previous_line.len() as u64 + 1;
    let line = line::parse(pieces.next()?)?;
    let time = line.timestamp.parse().ok()?;
    Some((offset, time))
}
