//! A simulated disk in memory. It records the writes since the last flush, so that a test can
//! choose how many of them survive a power failure (see [`Disk::restore`]).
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
    generations: BTreeMap<u64, Generation>,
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
    /// Removes at most `limit` log records whose index is less than `below`.
    Purge {
        below: u64,
        limit: usize,
    },
    Meta(String, Bytes),
    /// Changes objects of a generation, and its applied record if one is given.
    Objects {
        generation: u64,
        /// The new record of each object, or `None` to delete the object.
        ops: Vec<(Key, Option<Bytes>)>,
        applied: Option<Bytes>,
    },
    /// Removes at most `limit` objects, and the generation itself once no object is left.
    DropGeneration {
        generation: u64,
        limit: usize,
    },
}

impl Contents {
    fn write(&mut self, write: Write) {
        match write {
            Write::Append(records) => self.log.extend(records),
            Write::Truncate(from) => drop(self.log.split_off(&from)),
            Write::Purge { below, limit } => {
                for _ in 0..limit {
                    match self.log.first_entry() {
                        Some(first) if *first.key() < below => drop(first.remove()),
                        _ => break,
                    }
                }
            }
            Write::Meta(name, record) => {
                self.meta.insert(name, record);
            }
            Write::Objects {
                generation,
                ops,
                applied,
            } => {
                let generation = self.generations.entry(generation).or_default();
                for (key, record) in ops {
                    if let Some(record) = record {
                        generation.objects.insert(key, record);
                    } else {
                        generation.objects.remove(&key);
                    }
                }
                if applied.is_some() {
                    generation.applied = applied;
                }
            }
            Write::DropGeneration {
                generation: number,
                limit,
            } => {
                let Some(generation) = self.generations.get_mut(&number) else {
                    return;
                };
                generation.applied = None;
                for _ in 0..limit {
                    if generation.objects.pop_first().is_none() {
                        self.generations.remove(&number);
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

    /// Restores the power, and returns the number of lost writes. Only `keep` unflushed writes
    /// survive. Log appends are lost first, because no other write depends on them.
    pub fn restore(&self, keep: usize) -> usize {
        let mut disk = self.0.lock();
        let mut unflushed = std::mem::take(&mut disk.unflushed);
        // The sort is stable, and moves the appends to the end.
        unflushed.sort_by_key(|write| matches!(write, Write::Append(_)));
        let lost = unflushed.split_off(keep.min(unflushed.len())).len();
        for write in unflushed {
            disk.durable.write(write);
        }
        disk.written = disk.durable.clone();
        disk.power_cycles += 1;
        (disk.dead, disk.until_failure) = (false, None);
        lost
    }

    /// Another disk with the flushed contents of this one, like a snapshot of a virtual machine.
    #[must_use]
    pub fn copy(&self) -> Disk {
        let disk = self.0.lock();
        Disk(Arc::new(Mutex::new(DiskState {
            durable: disk.durable.clone(),
            written: disk.durable.clone(),
            truncations: disk.truncations,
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
            disk: self.0.clone(),
            power_cycles,
        }
    }
}

/// One process's handle on the disk, which is valid until the next power failure.
pub(crate) struct Powered {
    disk: Arc<Mutex<DiskState>>,
    power_cycles: u64,
}

impl Powered {
    fn write(&self, write: Write) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.begin_operation(self.power_cycles)?;
        disk.unflushed.push(write.clone());
        disk.written.write(write);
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
        let mut disk = self.disk.lock();
        if disk.written.log.range(from..).next().is_some() {
            disk.truncations += 1;
        }
        // `restore` replays the appends last, which would bring truncated records back. So remove
        // those records from the unflushed appends.
        for write in &mut disk.unflushed {
            if let Write::Append(records) = write {
                records.retain(|(index, _)| *index < from);
            }
        }
        drop(disk);
        self.write(Write::Truncate(from))
    }

    fn purge(&mut self, below: u64, limit: usize) -> io::Result<bool> {
        self.write(Write::Purge { below, limit })?;
        let disk = self.disk.lock();
        let first = disk.written.log.first_key_value();
        Ok(first.is_none_or(|(index, _)| *index >= below))
    }

    fn read_log(&mut self, from: u64, to: u64) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let disk = self.disk.lock();
        let records = disk.written.log.range(from..to.max(from));
        Ok(records
            .map(|(index, record)| (*index, record.to_vec()))
            .collect())
    }

    fn scan_log(&mut self, each: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        let log = self.disk.lock().written.log.clone();
        log.into_iter()
            .try_for_each(|(index, record)| each(index, record.to_vec()))
    }

    fn put_meta(&mut self, name: &str, record: &[u8]) -> io::Result<()> {
        self.write(Write::Meta(name.to_owned(), record.into()))
    }

    fn meta(&mut self) -> io::Result<BTreeMap<String, Vec<u8>>> {
        let disk = self.disk.lock();
        let records = disk.written.meta.iter();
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
                self.write(Write::Objects {
                    generation,
                    ops: ops.collect(),
                    applied,
                })
            }
            None => ops.try_for_each(|op| {
                self.write(Write::Objects {
                    generation,
                    ops: vec![op],
                    applied: None,
                })
            }),
        }
    }

    fn applied(&mut self, generation: u64) -> io::Result<Option<Vec<u8>>> {
        let disk = self.disk.lock();
        let found = disk.written.generations.get(&generation);
        Ok(found
            .and_then(|found| found.applied.as_ref())
            .map(|applied| applied.to_vec()))
    }

    fn scan_objects(
        &mut self,
        generation: u64,
        each: &mut dyn FnMut(Key, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let found = self
            .disk
            .lock()
            .written
            .generations
            .get(&generation)
            .cloned();
        let objects = found.unwrap_or_default().objects;
        objects
            .into_iter()
            .try_for_each(|(key, record)| each(key, record.to_vec()))
    }

    fn drop_generation(&mut self, generation: u64, limit: usize) -> io::Result<bool> {
        if !self
            .disk
            .lock()
            .written
            .generations
            .contains_key(&generation)
        {
            return Ok(true);
        }
        self.write(Write::DropGeneration { generation, limit })?;
        Ok(!self
            .disk
            .lock()
            .written
            .generations
            .contains_key(&generation))
    }

    fn generations(&mut self) -> io::Result<Vec<u64>> {
        Ok(self
            .disk
            .lock()
            .written
            .generations
            .keys()
            .copied()
            .collect())
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut disk = self.disk.lock();
        disk.begin_operation(self.power_cycles)?;
        for write in std::mem::take(&mut disk.unflushed) {
            disk.durable.write(write);
        }
        Ok(())
    }

    /// Flushes only the log appends, unless a truncation is unflushed too. Appends must not
    /// overtake a truncation, which would then remove them, so in that case everything is flushed.
    fn flush_log(&mut self) -> io::Result<()> {
        let mut disk = self.disk.lock();
        let truncated = |write: &Write| matches!(write, Write::Truncate(_));
        if disk.unflushed.iter().any(truncated) {
            drop(disk);
            return self.flush();
        }
        disk.begin_operation(self.power_cycles)?;
        let DiskState {
            unflushed, durable, ..
        } = &mut *disk;
        for write in unflushed.extract_if(.., |write| matches!(write, Write::Append(_))) {
            durable.write(write);
        }
        Ok(())
    }
}
