//! The storage backend trait: the log, the objects and Raft's metadata, as opaque encrypted records.
//!
//! A backend is synchronous, is owned by one thread, and does not interpret records. `SledBackend`
//! is the real backend. `MemoryDisk` is a fake for tests, which can lose unflushed writes. One test
//! suite runs on both.
//!
//! A *generation* is one full set of objects; each installed snapshot starts a new generation. A
//! generation's *applied record* names the log entry up to which those objects are complete.

pub(crate) mod memory;
pub(crate) mod sled;
#[cfg(test)]
mod suite;

use std::collections::BTreeMap;
use std::io;

use caravel_api::Key;

use crate::disk::disk_space::{DiskSpace, DiskUsage, InUse};

/// An object's key with its new record, or with `None` to remove the object.
pub(crate) type ObjectWrite = (Key, Option<Vec<u8>>);

pub(crate) trait Backend: Send + 'static {
    /// Appends log records. Their indexes follow the last record's, unless the log starts over after a snapshot.
    fn append(&mut self, records: Vec<(u64, Vec<u8>)>) -> io::Result<()>;
    /// Removes every log record from `from` on.
    fn truncate(&mut self, from: u64) -> io::Result<()>;
    /// Removes up to about `limit` of the oldest log records below `below`. Returns true once none is left.
    fn purge(&mut self, below: u64, limit: usize) -> io::Result<bool>;
    /// Returns the log records in `from..to`, in order.
    fn read_log(&mut self, from: u64, to: u64) -> io::Result<Vec<(u64, Vec<u8>)>>;
    /// Calls `each` with every log record, in order.
    fn scan_log(&mut self, each: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>) -> io::Result<()>;

    fn put_meta(&mut self, name: &str, record: &[u8]) -> io::Result<()>;
    fn meta(&mut self) -> io::Result<BTreeMap<String, Vec<u8>>>;

    /// Writes or removes objects of one generation. Each operation is atomic by itself. With an `applied` record, all
    /// operations and that record are one atomic write.
    fn write_objects(
        &mut self,
        generation: u64,
        ops: Vec<ObjectWrite>,
        applied: Option<&[u8]>,
    ) -> io::Result<()>;
    /// Returns how many bytes must be erased if this object is overwritten or removed. Erasing
    /// takes as long as writing. Only large objects count, so the result is 0 for a small object.
    fn erased_bytes(&self, _generation: u64, _key: &Key) -> usize {
        0
    }
    /// Returns the generation's applied record, if it has one.
    fn applied(&mut self, generation: u64) -> io::Result<Option<Vec<u8>>>;
    /// Calls `each` with every object of a generation, in an order that depends only on the keys.
    ///
    /// A generation that was found on the disk must be scanned before any other use of its objects:
    /// the sled backend splits a large object into pieces, and learns their number from the scan.
    /// The scan also migrates objects that have an earlier release's layout.
    fn scan_objects(
        &mut self,
        generation: u64,
        each: &mut dyn FnMut(Key, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()>;
    /// Returns about `bytes` of the objects that follow the key `after`, in the order of
    /// `scan_objects`. `None` starts at the first object.
    fn objects_after(
        &mut self,
        generation: u64,
        after: Option<&Key>,
        bytes: usize,
    ) -> io::Result<Vec<(Key, Vec<u8>)>> {
        let (mut objects, mut size) = (Vec::new(), 0);
        self.scan_objects(generation, &mut |key, record| {
            if after.is_none_or(|after| key > *after) && size < bytes {
                size += record.len();
                objects.push((key, record));
            }
            Ok(())
        })?;
        Ok(objects)
    }
    /// Removes up to about `limit` objects of an obsolete generation. Returns true once none is left.
    fn drop_generation(&mut self, generation: u64, limit: usize) -> io::Result<bool>;
    /// Returns the generations that have objects.
    fn generations(&mut self) -> io::Result<Vec<u64>>;

    /// Makes every earlier write durable.
    fn flush(&mut self) -> io::Result<()>;
    /// Makes every appended log record durable, which is cheaper than `flush`. Of the other writes,
    /// a crash may still lose the latest ones.
    fn flush_log(&mut self) -> io::Result<()>;
    /// Whether the work that `flush_log` defers is due. The sled backend first writes log records
    /// to journal files, and its deferred work is to copy them into the database.
    fn has_deferred(&self) -> bool {
        false
    }
    /// Does one step of the work that `flush_log` has deferred.
    fn step_deferred(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Starts to return disk space to the file system, if more than `min_waste` bytes are unused.
    /// Called periodically.
    fn reclaim(&mut self, _in_use: InUse, _min_waste: u64) -> DiskUsage {
        DiskUsage::default()
    }
    fn is_reclaiming(&self) -> bool {
        false
    }
    /// Does one step of returning disk space. No record changes.
    fn step_reclaim(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Reports whether the disk has space for more writes, and refills the backend's reserve of
    /// preallocated disk blocks. This method is cheap enough to call before every write.
    fn check_space(&mut self) -> DiskSpace {
        DiskSpace::Enough
    }
}
