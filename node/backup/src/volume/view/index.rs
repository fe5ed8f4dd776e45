//! The *index*: the metadata of all files of a volume, in memory. A backup records the index in a
//! *walk* of the volume's directory tree while the pods are paused. It later serves the index to
//! restic through a FUSE mount.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use caravel_tree::Entry;
use rustix::fs::{FileType, StatxTimestamp, readlinkat};
use rustix::io::Errno;

use crate::error::ViewError;

/// The largest size of an index, in bytes. It protects the daemon's memory, since a tenant decides
/// how many files a volume has. The limit suffices for about 500,000 files.
pub(crate) const MAX_BYTES: usize = 64 << 20;
/// A walk reuses data from an earlier index if a file's ctime is the same. But some file systems
/// store only whole seconds, so a file can change twice and keep its ctime. A ctime within this
/// many seconds before the earlier walk is therefore not trusted.
const GRANULARITY_SECONDS: i64 = 2;
/// This attribute is omitted, because the kernel would return the label of the FUSE mount.
const SELINUX_LABEL: &str = "security.selinux";
/// The estimated memory of one [`Details`] and of one attribute, without their contents.
const DETAILS_OVERHEAD_BYTES: usize = 128;
const ATTRIBUTE_OVERHEAD_BYTES: usize = 64;

/// Unix seconds and nanoseconds.
pub(super) type Time = (i64, u32);

pub(super) fn time(stamp: StatxTimestamp) -> Time {
    (stamp.tv_sec, stamp.tv_nsec)
}

/// The metadata of one directory entry. Each hard link has its own record.
pub(super) struct Record {
    pub parent: u64,
    pub inode: u64,
    pub size: u64,
    pub mtime: Time,
    pub ctime: Time,
    pub mode: u16,
    pub links: u32,
    /// The UID and the GID.
    pub owner: (u32, u32),
    /// The major and the minor number of a device.
    pub device: (u32, u32),
    /// The position of the entry's name in `Index::names`.
    name: Range<u32>,
}

impl Record {
    pub fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.mode.into())
    }
}

/// The metadata that few files have: a symlink's target, and extended attributes.
#[derive(Clone, Default)]
pub(super) struct Details {
    pub target: Vec<u8>,
    pub attributes: Vec<(OsString, Vec<u8>)>,
}

impl Details {
    fn estimated_bytes(&self) -> usize {
        let attributes = self.attributes.iter();
        let sizes =
            attributes.map(|(name, value)| ATTRIBUTE_OVERHEAD_BYTES + name.len() + value.len());
        DETAILS_OVERHEAD_BYTES + self.target.len() + sizes.sum::<usize>()
    }
}

#[derive(Default)]
pub(crate) struct Index {
    /// When the walk began, in Unix seconds.
    began: i64,
    /// The top directory's inode number. Its record has the parent 0.
    pub(super) root: u64,
    /// Sorted by inode number.
    pub(super) records: Vec<Record>,
    /// The names of all entries, concatenated.
    names: Vec<u8>,
    pub(super) details: HashMap<u64, Details>,
}

impl Index {
    /// Returns the number and the total size of the regular files that were changed at or after
    /// `since`, which is in Unix seconds.
    pub fn changes_since(&self, since: i64) -> (usize, u64) {
        let files = self.records.chunk_by(|one, other| one.inode == other.inode);
        files
            .map(|links| &links[0])
            .filter(|file| file.file_type() == FileType::RegularFile && file.ctime.0 >= since)
            .fold((0, 0), |(count, bytes), file| {
                (count + 1, bytes.saturating_add(file.size))
            })
    }

    pub(super) fn record(&self, inode: u64) -> Option<&Record> {
        let found = self
            .records
            .binary_search_by_key(&inode, |record| record.inode);
        found.ok().map(|position| &self.records[position])
    }

    /// Whether a file that now has this `ctime` is certainly as this index recorded it.
    fn is_unchanged(&self, inode: u64, ctime: Time) -> bool {
        let (seconds, _) = ctime;
        seconds < self.began - GRANULARITY_SECONDS
            && self
                .record(inode)
                .is_some_and(|record| record.ctime == ctime)
    }

    pub(super) fn name(&self, record: &Record) -> &[u8] {
        &self.names[record.name.start as usize..record.name.end as usize]
    }

    pub(super) fn path(&self, record: &Record) -> Vec<u8> {
        let chain = std::iter::successors(Some(record), |record| self.record(record.parent));
        // Bound the loop, since directories that were moved during the walk may form a cycle. A
        // path with more than 4096 components could not be opened anyway.
        let chain = chain.take(4096).map(|record| self.name(record));
        let mut names = Vec::from_iter(chain);
        names.reverse();
        names.join(&b'/')
    }

    /// Returns the parent's inode number and the name of the record at `position`.
    pub(super) fn key(&self, position: u32) -> (u64, &[u8]) {
        let record = &self.records[position as usize];
        (record.parent, self.name(record))
    }

    pub(super) fn order_by_name(&self) -> Vec<u32> {
        let mut order = Vec::from_iter(0..self.records.len() as u32);
        order.sort_unstable_by_key(|position| self.key(*position));
        order
    }
}

/// Builds an index from the entries of a walk, and gives up if the volume has too many files or a
/// subvolume. The [`Details`] of unchanged files are taken from the `earlier` index.
pub(super) struct Indexer<'a> {
    index: Result<Index, ViewError>,
    earlier: Option<&'a Index>,
    /// The device of the volume's file system, taken from the first entry.
    volume_device: Option<(u32, u32)>,
    /// The estimated memory of the index so far.
    bytes: usize,
}

impl<'a> Indexer<'a> {
    pub fn new(earlier: Option<&'a Index>) -> Self {
        let now = caravel_host::clock::kernel().duration_since(UNIX_EPOCH);
        Self {
            index: Ok(Index {
                began: now.unwrap_or_default().as_secs().cast_signed(),
                ..Index::default()
            }),
            earlier,
            volume_device: None,
            bytes: 0,
        }
    }

    pub fn add(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        let Ok(index) = &mut self.index else {
            return Ok(());
        };
        let stat = entry.stat;
        let (inode, ctime) = (stat.stx_ino, time(stat.stx_ctime));
        let details = match self.earlier {
            Some(earlier) if earlier.is_unchanged(inode, ctime) => {
                earlier.details.get(&inode).cloned()
            }
            _ => details_if_any(entry)?,
        };
        if let Some(details) = details {
            self.bytes += details.estimated_bytes();
            index.details.insert(inode, details);
        }
        let start = index.names.len() as u32;
        index.names.extend(entry.name.to_bytes());
        index.records.push(Record {
            parent: entry.parent_inode,
            inode,
            size: stat.stx_size,
            mtime: time(stat.stx_mtime),
            ctime,
            mode: stat.stx_mode,
            links: stat.stx_nlink,
            owner: (stat.stx_uid, stat.stx_gid),
            device: (stat.stx_rdev_major, stat.stx_rdev_minor),
            name: start..index.names.len() as u32,
        });
        // The walk visits the top directory last, so its inode is the one that remains here.
        index.root = inode;
        self.bytes += size_of::<Record>() + entry.name.count_bytes();
        let entry_device = (stat.stx_dev_major, stat.stx_dev_minor);
        let volume_device = *self.volume_device.get_or_insert(entry_device);
        if entry_device != volume_device {
            // A btrfs subvolume reuses inode numbers, so they would be ambiguous.
            self.index = Err(ViewError::Subvolume);
        } else if self.bytes > MAX_BYTES {
            self.index = Err(ViewError::Size(MAX_BYTES));
        }
        Ok(())
    }

    pub fn finish(self) -> Result<Index, ViewError> {
        let mut index = self.index?;
        index.records.sort_unstable_by_key(|record| record.inode);
        Ok(index)
    }
}

fn read_details(entry: &Entry<'_>) -> io::Result<Details> {
    let mut details = Details::default();
    if entry.file_type() == FileType::Symlink {
        details.target = readlinkat(entry.parent, entry.name, Vec::new())?.into_bytes();
    }
    let mut path = PathBuf::from(format!("/proc/self/fd/{}", entry.parent.as_raw_fd()));
    path.push(OsStr::from_bytes(entry.name.to_bytes()));
    let names = match xattr::list(&path) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOTSUP) => {
            return Ok(details);
        }
        names => names?,
    };
    let mut bytes = 0;
    for name in names.filter(|name| name != SELINUX_LABEL) {
        // Bound the memory, since XFS allows a file any number of 64 KiB values.
        if bytes <= MAX_BYTES
            && let Some(value) = xattr::get(&path, &name)?
        {
            bytes += value.len();
            details.attributes.push((name, value));
        }
    }
    Ok(details)
}

/// Returns `None` if the entry has no details, or no longer exists.
fn details_if_any(entry: &Entry<'_>) -> io::Result<Option<Details>> {
    match read_details(entry) {
        // The entry was deleted or replaced during the walk. That change also shows in its
        // directory's ctime.
        Err(error)
            if matches!(
                Errno::from_io_error(&error),
                Some(Errno::NOENT | Errno::INVAL)
            ) =>
        {
            Ok(None)
        }
        Ok(details) if details.target.is_empty() && details.attributes.is_empty() => Ok(None),
        details => details.map(Some),
    }
}
