//! An in-memory storage backend for the Raft log and the objects. It can simulate a power failure,
//! which loses the unflushed writes and keeps the flushed ones.
//!
//! Objects are stored in numbered sets, the *generations*. A generation's *applied record* names
//! the log entry up to which its objects are complete.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use caravel_api::Key;
use parking_lot::Mutex;

use super::{Backend, ObjectWrite};

#[derive(Clone, Default)]
struct Contents {
    log: BTreeMap<u64, Vec<u8>>,
    meta: BTreeMap<String, Vec<u8>>,
    generations: BTreeMap<u64, Generation>,
}

/// A generation's objects and its applied record.
type Generation = (BTreeMap<Key, Vec<u8>>, Option<Vec<u8>>);

/// An in-memory disk. Clones share their contents, so a test can reopen it.
#[derive(Clone, Default)]
pub(crate) struct MemoryDisk {
    written: Arc<Mutex<Contents>>,
    /// The contents at the last flush. Kept only by tests that simulate a power failure.
    flushed: Option<Arc<Mutex<Contents>>>,
    /// The error with which every write fails, if a test has set one.
    failing: Arc<Mutex<Option<String>>>,
    /// Whether objects are discarded. That is safe if the disk is never reopened, because the store
    /// has its own copy of the objects in memory.
    volatile: bool,
}

impl MemoryDisk {
    /// A disk that keeps the log and the metadata, but no objects.
    pub fn volatile() -> Self {
        MemoryDisk {
            volatile: true,
            ..MemoryDisk::default()
        }
    }

    /// A disk that remembers what was flushed, for [`MemoryDisk::power_cut`].
    #[cfg(test)]
    pub fn tracking_flushes() -> Self {
        MemoryDisk {
            flushed: Some(Arc::default()),
            ..MemoryDisk::default()
        }
    }

    /// A handle on `disk` whose flushes do nothing.
    #[cfg(test)]
    pub fn ignoring_flushes(disk: &Self) -> Self {
        MemoryDisk {
            flushed: None,
            ..disk.clone()
        }
    }

    /// The disk as a power cut would leave it: exactly what was flushed.
    #[cfg(test)]
    pub fn power_cut(&self) -> Self {
        let kept = self
            .flushed
            .as_ref()
            .map(|flushed| flushed.lock().clone())
            .unwrap_or_default();
        MemoryDisk {
            written: Arc::new(Mutex::new(kept.clone())),
            flushed: Some(Arc::new(Mutex::new(kept))),
            ..MemoryDisk::default()
        }
    }

    /// Makes every later write fail.
    #[cfg(test)]
    pub fn fail(&self, why: &str) {
        *self.failing.lock() = Some(why.to_owned());
    }

    fn check_writable(&self) -> io::Result<()> {
        match &*self.failing.lock() {
            Some(why) => Err(io::Error::other(why.clone())),
            None => Ok(()),
        }
    }
}

impl Backend for MemoryDisk {
    fn append(&mut self, records: Vec<(u64, Vec<u8>)>) -> io::Result<()> {
        self.check_writable()?;
        self.written.lock().log.extend(records);
        Ok(())
    }

    fn truncate(&mut self, from: u64) -> io::Result<()> {
        self.check_writable()?;
        let _removed = self.written.lock().log.split_off(&from);
        Ok(())
    }

    fn purge(&mut self, below: u64, limit: usize) -> io::Result<bool> {
        self.check_writable()?;
        let log = &mut self.written.lock().log;
        for _ in 0..limit {
            match log.first_entry() {
                Some(first) if *first.key() < below => drop(first.remove()),
                _ => return Ok(true),
            }
        }
        Ok(log
            .first_key_value()
            .is_none_or(|(index, _)| *index >= below))
    }

    fn read_log(&mut self, from: u64, to: u64) -> io::Result<Vec<(u64, Vec<u8>)>> {
        Ok(self
            .written
            .lock()
            .log
            .range(from..to.max(from))
            .map(|(index, record)| (*index, record.clone()))
            .collect())
    }

    fn scan_log(&mut self, each: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        let log = self.written.lock().log.clone();
        log.into_iter()
            .try_for_each(|(index, record)| each(index, record))
    }

    fn put_meta(&mut self, name: &str, record: &[u8]) -> io::Result<()> {
        self.check_writable()?;
        self.written
            .lock()
            .meta
            .insert(name.to_owned(), record.to_owned());
        Ok(())
    }

    fn meta(&mut self) -> io::Result<BTreeMap<String, Vec<u8>>> {
        Ok(self.written.lock().meta.clone())
    }

    fn write_objects(
        &mut self,
        generation: u64,
        ops: Vec<ObjectWrite>,
        applied: Option<&[u8]>,
    ) -> io::Result<()> {
        self.check_writable()?;
        if self.volatile {
            return Ok(());
        }
        let mut written = self.written.lock();
        let (objects, stored_applied) = written.generations.entry(generation).or_default();
        for (key, record) in ops {
            match record {
                Some(record) => drop(objects.insert(key, record)),
                None => drop(objects.remove(&key)),
            }
        }
        if let Some(applied) = applied {
            *stored_applied = Some(applied.to_owned());
        }
        Ok(())
    }

    fn applied(&mut self, generation: u64) -> io::Result<Option<Vec<u8>>> {
        Ok(self
            .written
            .lock()
            .generations
            .get(&generation)
            .and_then(|(_, applied)| applied.clone()))
    }

    fn scan_objects(
        &mut self,
        generation: u64,
        each: &mut dyn FnMut(Key, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let objects = self
            .written
            .lock()
            .generations
            .get(&generation)
            .map(|(objects, _)| objects.clone())
            .unwrap_or_default();
        objects
            .into_iter()
            .try_for_each(|(key, record)| each(key, record))
    }

    fn drop_generation(&mut self, generation: u64, limit: usize) -> io::Result<bool> {
        self.check_writable()?;
        let mut written = self.written.lock();
        let Some((objects, applied)) = written.generations.get_mut(&generation) else {
            return Ok(true);
        };
        *applied = None;
        for _ in 0..limit {
            if objects.pop_first().is_none() {
                written.generations.remove(&generation);
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn generations(&mut self) -> io::Result<Vec<u64>> {
        Ok(self.written.lock().generations.keys().copied().collect())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.check_writable()?;
        if let Some(flushed) = &self.flushed {
            *flushed.lock() = self.written.lock().clone();
        }
        Ok(())
    }

    fn flush_log(&mut self) -> io::Result<()> {
        self.check_writable()?;
        if let Some(flushed) = &self.flushed {
            flushed.lock().log = self.written.lock().log.clone();
        }
        Ok(())
    }
}
