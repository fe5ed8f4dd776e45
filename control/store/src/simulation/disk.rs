//! A simulated disk in memory. It records the order of the writes since the last flush, so that a power failure can
//! keep any prefix of them.
//!
//! The disk holds the Raft log, named metadata records, and the objects. Objects are stored in
//! numbered sets, the *generations*. A generation's *applied record* names the last log entry that
//! has been applied to its objects.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use caravel_api::Key;
use parking_lot::Mutex;

use crate::disk::backend::{Backend, ObjectWrite};

type Bytes = Arc<[u8]>;

#[derive(Clone, Default)]
struct Contents {
    log: BTreeMap<u64, Bytes>,
    meta: BTreeMap<String, Bytes>,
    state: BTreeMap<u64, Generation>,
}

#[derive(Clone, Default)]
struct Generation {
    objects: BTreeMap<Key, Bytes>,
    applied: Option<Bytes>,
}

#[derive(Clone)]
enum Write {
    Append(Vec<(u64, Bytes)>),
    Truncate(u64),
    /// The index below which log records are removed, and the most records to remove.
    Purge(u64, usize),
    Meta(String, Bytes),
    /// A generation, its changed or deleted objects, and its new applied record.
    State(u64, Vec<(Key, Option<Bytes>)>, Option<Bytes>),
    /// A generation, and the most objects to remove from it.
    Drop(u64, usize),
}

impl Contents {
    fn write(&mut self, write: Write) {
        match write {
            Write::Append(records) => self.log.extend(records),
            Write::Truncate(from) => drop(self.log.split_off(&from)),
            Write::Purge(below, limit) => {
                for _ in 0..limit {
                    match self.log.first_entry() {
                        Some(first) if *first.key() < below => drop(first.remove()),
                        _ => break,
                    }
                }
            }
            Write::Meta(name, record) => drop(self.meta.insert(name, record)),
            Write::State(generation, ops, applied) => {
                let generation = self.state.entry(generation).or_default();
                for (key, record) in ops {
                    match record {
                        Some(record) => drop(generation.objects.insert(key, record)),
                        None => drop(generation.objects.remove(&key)),
                    }
                }
                if applied.is_some() {
                    generation.applied = applied;
                }
            }
            Write::Drop(number, limit) => {
                let Some(generation) = self.state.get_mut(&number) else {
                    return;
                };
                generation.applied = None;
                for _ in 0..limit {
                    if generation.objects.pop_first().is_none() {
                        self.state.remove(&number);
                        return;
                    }
                }
            }
        }
    }
}

#[derive(Default)]
struct DiskState {
    /// The contents as of the last flush.
    durable: Contents,
    /// The contents including the unflushed writes. Reads see these.
    written: Contents,
    unflushed: Vec<Write>,
    /// The number of power failures so far. A handle from before the last one can no longer write.
    power_cycles: u64,
    /// Whether the power is off.
    dead: bool,
    /// The number of writes and flushes that succeed before the power fails.
    until_failure: Option<u64>,
    truncations: u64,
}

impl DiskState {
    /// Counts one write or flush by a handle that was opened after `power_cycles` power failures.
    /// Fails if the power is off, or has failed since the handle was opened.
    fn begin_operation(&mut self, power_cycles: u64) -> io::Result<()> {
        if self.until_failure == Some(0) {
            (self.dead, self.until_failure) = (true, None);
        }
        if self.dead || self.power_cycles != power_cycles {
            return Err(io::Error::other("the disk has no power"));
        }
        if let Some(left) = &mut self.until_failure {
            *left -= 1;
        }
        Ok(())
    }
}

/// A simulated disk. Clones are the same disk.
#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<DiskState>>);

impl Disk {
    #[must_use]
    pub fn new() -> Self {
        Disk::default()
    }

    /// Makes the power fail after this many more writes and flushes.
    pub fn fail_after(&self, operations: u64) {
        self.0.lock().until_failure = Some(operations);
    }

    /// Whether the power has failed.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.0.lock().dead
    }

    /// Cuts the power. Every write fails until [`Disk::restore`].
    pub fn kill(&self) {
        self.0.lock().dead = true;
    }

    /// Restores the power, and returns the number of lost writes. The first `keep` unflushed writes
    /// survive. Log appends count as the last writes, and so are lost first, because no other write
    /// depends on them.
    pub fn restore(&self, keep: usize) -> usize {
        let mut contents = self.0.lock();
        let mut unflushed = std::mem::take(&mut contents.unflushed);
        unflushed.sort_by_key(|write| matches!(write, Write::Append(_)));
        let lost = unflushed.split_off(keep.min(unflushed.len())).len();
        for write in unflushed {
            contents.durable.write(write);
        }
        contents.written = contents.durable.clone();
        contents.power_cycles += 1;
        (contents.dead, contents.until_failure) = (false, None);
        lost
    }

    /// Another disk with the flushed contents of this one, like a snapshot of a virtual machine.
    #[must_use]
    pub fn copy(&self) -> Disk {
        let contents = self.0.lock();
        Disk(Arc::new(Mutex::new(DiskState {
            durable: contents.durable.clone(),
            written: contents.durable.clone(),
            truncations: contents.truncations,
            ..DiskState::default()
        })))
    }

    /// The number of writes since the last flush.
    #[must_use]
    pub fn unflushed(&self) -> usize {
        self.0.lock().unflushed.len()
    }

    /// The number of truncations that removed log entries.
    #[must_use]
    pub fn truncations(&self) -> u64 {
        self.0.lock().truncations
    }

    pub(crate) fn powered(&self) -> Powered {
        let power_cycles = self.0.lock().power_cycles;
        Powered {
            contents: self.0.clone(),
            power_cycles,
        }
    }
}

/// One process's handle on the disk, which is valid until the next power failure.
pub(crate) struct Powered {
    contents: Arc<Mutex<DiskState>>,
    power_cycles: u64,
}

impl Powered {
    fn write(&self, write: Write) -> io::Result<()> {
        let mut contents = self.contents.lock();
        contents.begin_operation(self.power_cycles)?;
        contents.unflushed.push(write.clone());
        contents.written.write(write);
        Ok(())
    }
}

impl Backend for Powered {
    fn append(&mut self, records: Vec<(u64, Vec<u8>)>) -> io::Result<()> {
        let records = records.into_iter();
        self.write(Write::Append(
            records
                .map(|(index, record)| (index, record.into()))
                .collect(),
        ))
    }

    fn truncate(&mut self, from: u64) -> io::Result<()> {
        let mut contents = self.contents.lock();
        if contents.written.log.range(from..).next().is_some() {
            contents.truncations += 1;
        }
        for write in &mut contents.unflushed {
            if let Write::Append(records) = write {
                records.retain(|(index, _)| *index < from);
            }
        }
        drop(contents);
        self.write(Write::Truncate(from))
    }

    fn purge(&mut self, below: u64, limit: usize) -> io::Result<bool> {
        self.write(Write::Purge(below, limit))?;
        let contents = self.contents.lock();
        let first = contents.written.log.first_key_value();
        Ok(first.is_none_or(|(index, _)| *index >= below))
    }

    fn read_log(&mut self, from: u64, to: u64) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let contents = self.contents.lock();
        let records = contents.written.log.range(from..to.max(from));
        Ok(records
            .map(|(index, record)| (*index, record.to_vec()))
            .collect())
    }

    fn scan_log(&mut self, each: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        let log = self.contents.lock().written.log.clone();
        log.into_iter()
            .try_for_each(|(index, record)| each(index, record.to_vec()))
    }

    fn put_meta(&mut self, name: &str, record: &[u8]) -> io::Result<()> {
        self.write(Write::Meta(name.to_owned(), record.into()))
    }

    fn meta(&mut self) -> io::Result<BTreeMap<String, Vec<u8>>> {
        let contents = self.contents.lock();
        let records = contents.written.meta.iter();
        Ok(records
            .map(|(name, record)| (name.clone(), record.to_vec()))
            .collect())
    }

    /// Writes or removes objects. With an `applied` record, all `ops` are one atomic write. Without
    /// one, each is a write of its own.
    fn write_objects(
        &mut self,
        generation: u64,
        ops: Vec<ObjectWrite>,
        applied: Option<&[u8]>,
    ) -> io::Result<()> {
        let ops = ops.into_iter();
        let mut ops = ops.map(|(key, record)| (key, record.map(Bytes::from)));
        match applied {
            Some(applied) => {
                let applied = Some(Bytes::from(applied));
                self.write(Write::State(generation, ops.collect(), applied))
            }
            None => ops.try_for_each(|op| self.write(Write::State(generation, vec![op], None))),
        }
    }

    fn applied(&mut self, generation: u64) -> io::Result<Option<Vec<u8>>> {
        let contents = self.contents.lock();
        let found = contents.written.state.get(&generation);
        Ok(found
            .and_then(|found| found.applied.as_ref())
            .map(|applied| applied.to_vec()))
    }

    fn scan_objects(
        &mut self,
        generation: u64,
        each: &mut dyn FnMut(Key, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let found = self.contents.lock().written.state.get(&generation).cloned();
        let objects = found.unwrap_or_default().objects;
        objects
            .into_iter()
            .try_for_each(|(key, record)| each(key, record.to_vec()))
    }

    fn drop_generation(&mut self, generation: u64, limit: usize) -> io::Result<bool> {
        if !self.contents.lock().written.state.contains_key(&generation) {
            return Ok(true);
        }
        self.write(Write::Drop(generation, limit))?;
        Ok(!self.contents.lock().written.state.contains_key(&generation))
    }

    fn generations(&mut self) -> io::Result<Vec<u64>> {
        Ok(self.contents.lock().written.state.keys().copied().collect())
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut contents = self.contents.lock();
        contents.begin_operation(self.power_cycles)?;
        for write in std::mem::take(&mut contents.unflushed) {
            contents.durable.write(write);
        }
        Ok(())
    }

    /// Flushes only the log appends, unless a truncation is pending too.
    fn flush_log(&mut self) -> io::Result<()> {
        let mut contents = self.contents.lock();
        let truncated = |write: &Write| matches!(write, Write::Truncate(_));
        if contents.unflushed.iter().any(truncated) {
            drop(contents);
            return self.flush();
        }
        contents.begin_operation(self.power_cycles)?;
        let DiskState {
            unflushed, durable, ..
        } = &mut *contents;
        for write in unflushed.extract_if(.., |write| matches!(write, Write::Append(_))) {
            durable.write(write);
        }
        Ok(())
    }
}
