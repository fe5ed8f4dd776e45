//! The storage backend trait: three trees of opaque, encrypted records, and a flush.
//!
//! A backend is synchronous, is owned by one thread, and does not interpret records. `SledBackend`
//! is the real one; `MemoryDisk` is its fake, which can lose unflushed writes. One test suite runs
//! on both.

pub(crate) mod memory;
pub(crate) mod sled;
#[cfg(test)]
mod suite;

use std::collections::BTreeMap;
use std::io;

use caravel_api::Key;

use crate::disk::disk_space::{DiskSpace, DiskUsage, InUse};

/// One object's record, or none to remove it.
pub(crate) type StateOp = (Key, Option<Vec<u8>>);

pub(crate) trait Backend: Send + 'static {
    /// Adds log records. Indexes continue what is there, or begin anew.
    fn append(&mut self, records: Vec<(u64, Vec<u8>)>) -> io::Result<()>;
    /// Removes every log record from `from` on.
    fn truncate(&mut self, from: u64) -> io::Result<()>;
    /// Removes log records below `below`, oldest first, at most about `limit`; true once none is left.
    fn purge(&mut self, below: u64, limit: usize) -> io::Result<bool>;
    /// Log records of `from..to`, in order.
    fn read_log(&mut self, from: u64, to: u64) -> io::Result<Vec<(u64, Vec<u8>)>>;
    /// Every log record, in order.
    fn scan_log(&mut self, each: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>) -> io::Result<()>;

    fn put_meta(&mut self, name: &str, record: &[u8]) -> io::Result<()>;
    fn meta(&mut self) -> io::Result<BTreeMap<String, Vec<u8>>>;

    /// Changes objects of one generation of the state, each in a step of its own; with `applied`, all of them and that record in
    /// one.
    fn state(
        &mut self,
        generation: u64,
        ops: Vec<StateOp>,
        applied: Option<&[u8]>,
    ) -> io::Result<()>;
    /// Bytes of a long object that changing or removing it must erase, which takes as long as writing them. 0 for a short one.
    fn erased_bytes(&self, _generation: u64, _key: &Key) -> usize {
        0
    }
    /// The record written last with `state`, if any.
    fn applied(&mut self, generation: u64) -> io::Result<Option<Vec<u8>>>;
    /// Every object of a generation, in an order that depends only on the keys. A generation that was found on the disk must be scanned before any other use of
    /// its objects: the scan counts their pieces, and migrates those in an earlier release's layout.
    fn scan_state(
        &mut self,
        generation: u64,
        each: &mut dyn FnMut(Key, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()>;
    /// Objects of a generation after one of them (or from the first on), in that order, until they are about `bytes` long.
    fn some_state(
        &mut self,
        generation: u64,
        after: Option<&Key>,
        bytes: usize,
    ) -> io::Result<Vec<(Key, Vec<u8>)>> {
        let (mut some, mut size) = (Vec::new(), 0);
        self.scan_state(generation, &mut |key, record| {
            if after.is_none_or(|after| key > *after) && size < bytes {
                size += record.len();
                some.push((key, record));
            }
            Ok(())
        })?;
        Ok(some)
    }
    /// Removes objects of a generation that is no longer used, at most about `limit`; true once none is left.
    fn drop_state(&mut self, generation: u64, limit: usize) -> io::Result<bool>;
    /// Generations that have objects.
    fn generations(&mut self) -> io::Result<Vec<u64>>;

    /// Everything written before is on the disk when this returns.
    fn flush(&mut self) -> io::Result<()>;
    /// Every log record appended before is on the disk when this returns; of the rest there may be any beginning. Cheaper than
    /// `flush`.
    fn flush_log(&mut self) -> io::Result<()>;
    /// Is there much that `flush_log` has left for later?
    fn has_late(&self) -> bool {
        false
    }
    /// Does a little of that.
    fn step_late(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Starts to return disk space if more than `min_waste` bytes of it are unused. Called periodically.
    fn reclaim(&mut self, _in_use: InUse, _min_waste: u64) -> DiskUsage {
        DiskUsage::default()
    }
    fn is_reclaiming(&self) -> bool {
        false
    }
    /// Does a little of that. No record changes.
    fn step_reclaim(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// What the disk can still take; keeps some of it in reserve. Cheap enough to be asked before every write.
    fn room(&mut self) -> DiskSpace {
        DiskSpace::Enough
    }
}
