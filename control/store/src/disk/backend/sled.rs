//! The on-disk backend: sled 0.34 in one directory, with the fdatasync that sled's flush omits.
//!
//! sled stores key-value pairs (rows) in named trees: one for the Raft log, one for Raft's
//! metadata, and one for each *generation*, a full set of objects. Installing a Raft snapshot
//! starts a new generation. A long object is split into several rows, its *pieces*.
//!
//! New log records first go to a plain file, a *journal*, which is three times as fast as a write
//! to sled. There are two journals, which swap roles when the active one is full. Before then, the
//! other journal's records are copied to sled in small steps. That copy is the *deferred* work.

use std::collections::{BTreeMap, btree_map};
use std::fs::File;
use std::io;
use std::mem::take;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use caravel_api::Key;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::io::Errno;
use sled::Batch;

use super::{Backend, ObjectWrite};
use crate::disk::disk_space::{self, DiskSpace, DiskUsage, InUse, RESERVE};
use crate::disk::durable::make_dir;
use defragment::Defragmentation;
use disk::Disk;
pub(crate) use journal::scavenge;
use log::Log;
use pieces::{PIECE_BYTES, damaged, pieces};
use policy::Policy;
use spawn::Disposal;
pub(crate) use spawn::remove_unused;
use state::Generation;
use tree::Tree;

mod ballast;
#[cfg(test)]
mod barrier_tests;
mod defragment;
mod disk;
mod journal;
mod leftovers;
mod log;
mod objects;
mod pieces;
mod policy;
mod reclaim;
mod spawn;
mod state;
#[cfg(test)]
mod tests;
mod tree;

/// The row that names the last log entry that a generation's objects reflect.
const APPLIED: &[u8] = b"a";
/// How long the result of a check for free disk space is reused.
const SPACE_CHECK_EVERY: Duration = Duration::from_millis(50);
/// The bytes of log records that one `step_deferred` copies from a journal to sled.
const STEP_BYTES: usize = 32 << 10;
/// The most bytes that one step copies under heavy writes. It keeps up with the largest commits.
const MAX_STEP_BYTES: usize = 4 << 20;
/// The maximum size of each journal file.
const JOURNAL_SIZE: usize = 128 << 20;

pub(crate) struct SledBackend {
    dir: PathBuf,
    cache_bytes: u64,
    /// Whether an upgrade may still be rolled back, so that the earlier release must be able to
    /// read all rows.
    pub is_on_trial: bool,
    log: Log,
    meta: Tree,
    /// The generations, by ID.
    generations: BTreeMap<u64, Generation>,
    /// The result of the last check for free disk space.
    space: DiskSpace,
    space_checked_at: Option<Instant>,
    /// Decides when the database is defragmented.
    policy: Policy,
    /// Set while the journals are being shrunk: the unused bytes that each journal may keep.
    journal_slack: Option<usize>,
    defragmentation: Option<Defragmentation>,
    /// The thread that closes and deletes a database that is no longer used.
    disposal: Disposal,
    /// Dropped last, because it holds the database's lock and the directory's descriptor.
    disk: Disk,
}

impl SledBackend {
    pub fn open(dir: &Path, cache_bytes: u64) -> io::Result<Self> {
        make_dir(dir)?;
        // Without a ballast, sled reports a lack of space itself.
        _ = ballast::release_if_needed(dir);
        let disk = Disk::open(dir, cache_bytes)?;
        let (log_tree, meta) = (disk.open_tree("log")?, disk.open_tree("meta")?);
        let log = catch_panic(|| Log::open(log_tree, dir, JOURNAL_SIZE))?;
        let mut generations = BTreeMap::new();
        for name in disk.db.tree_names() {
            let id = std::str::from_utf8(&name)
                .ok()
                .and_then(|name| name.strip_prefix("state-")?.parse().ok());
            if let Some(id) = id {
                let tree = disk.open_tree(&tree_name(id))?;
                generations.insert(id, Generation::new(tree));
            }
        }
        let backend = SledBackend {
            dir: dir.to_owned(),
            cache_bytes,
            is_on_trial: false,
            log,
            meta,
            generations,
            space: DiskSpace::Enough,
            space_checked_at: None,
            policy: Policy::default(),
            journal_slack: None,
            defragmentation: None,
            disposal: Disposal::default(),
            disk,
        };
        // Syncing the directory makes the names of newly created files durable.
        File::open(dir)?.sync_all()?;
        Ok(backend)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.disk.sync()?;
        self.log.note_sled_synced();
        Ok(())
    }
}

impl Backend for SledBackend {
    fn append(&mut self, records: Vec<(u64, Vec<u8>)>) -> io::Result<()> {
        self.log.append(records);
        Ok(())
    }

    fn truncate(&mut self, from: u64) -> io::Result<()> {
        self.sync()?;
        self.log.truncate(from)
    }

    fn purge(&mut self, below: u64, limit: usize) -> io::Result<bool> {
        let removed = self.log.purge(below, limit)?;
        if removed > 0 {
            self.sync()?;
        }
        Ok(removed < limit)
    }

    fn read_log(&mut self, from: u64, to: u64) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let mut records = Vec::new();
        catch_panic(|| {
            self.log
                .each(from, Some(to.max(from)), &mut |index, record| {
                    records.push((index, record));
                    Ok(())
                })
        })?;
        Ok(records)
    }

    fn scan_log(&mut self, each: &mut dyn FnMut(u64, Vec<u8>) -> io::Result<()>) -> io::Result<()> {
        catch_panic(|| self.log.each(0, None, each))
    }

    fn put_meta(&mut self, name: &str, record: &[u8]) -> io::Result<()> {
        self.meta.insert(name, record)
    }

    fn meta(&mut self) -> io::Result<BTreeMap<String, Vec<u8>>> {
        catch_panic(|| {
            let mut records = BTreeMap::new();
            for row in self.meta.iter() {
                let (name, record) = row.map_err(to_io_error)?;
                records.insert(String::from_utf8_lossy(&name).into_owned(), record.to_vec());
            }
            Ok(records)
        })
    }

    /// With an `applied` record, all objects and that record are one atomic batch. Without it, each
    /// object is written atomically by itself: as a single row if possible, or else as a batch.
    fn write_objects(
        &mut self,
        id: u64,
        ops: Vec<ObjectWrite>,
        applied: Option<&[u8]>,
    ) -> io::Result<()> {
        let is_atomic = applied.is_some() && !ops.is_empty();
        let generation = match self.generations.entry(id) {
            btree_map::Entry::Occupied(known) => known.into_mut(),
            btree_map::Entry::Vacant(new) => {
                new.insert(Generation::new(self.disk.open_tree(&tree_name(id))?))
            }
        };
        // `count_write` syncs sled whenever enough bytes have added up.
        let mut uncounted_bytes = 0;
        let mut batch = Batch::default();
        for (key, record) in ops {
            // `record` is `None` for a removal. `row_key` belongs to the object's first piece.
            let (row_key, record) =
                generation.lay_out(&mut self.disk, &key, record, self.is_on_trial)?;
            uncounted_bytes += row_key.len() + record.as_ref().map_or(0, Vec::len);
            // `generation.pieces` omits objects with one piece.
            let old_pieces = generation.pieces.remove(&key).unwrap_or(1);
            let new_pieces = match &record {
                Some(record) => pieces(record).len() as u32,
                // A removal deletes piece 0 explicitly. Only the later pieces count as obsolete.
                None => 1,
            };
            // Avoid a batch if possible. It costs three extra writes and blocks all other writers.
            let is_single_row = old_pieces.max(new_pieces) == 1;
            if !is_atomic && is_single_row {
                match record {
                    Some(record) => generation
                        .tree
                        .insert(row_key, pieces::first_with_header(new_pieces, &record))?,
                    None => generation.tree.remove(row_key)?,
                }
                self.disk.count_write(take(&mut uncounted_bytes))?;
                continue;
            }
            match record {
                Some(record) => objects::insert(&mut batch, &row_key, &record),
                None => batch.remove(&row_key[..]),
            }
            // Remove the further pieces of a longer old version.
            for obsolete_piece in new_pieces..old_pieces {
                uncounted_bytes += PIECE_BYTES;
                batch.remove(objects::piece_row(&row_key, obsolete_piece));
            }
            if new_pieces > 1 {
                generation.pieces.insert(key, new_pieces);
            }
            if !is_atomic {
                generation.tree.apply_batch(take(&mut batch))?;
                self.disk.count_write(take(&mut uncounted_bytes))?;
            }
        }
        match applied {
            Some(applied) if is_atomic => {
                batch.insert(APPLIED, applied);
                generation.tree.apply_batch(batch)?;
            }
            Some(applied) => generation.tree.insert(APPLIED, applied)?,
            None => {}
        }
        self.disk.count_write(uncounted_bytes)
    }

    fn erased_bytes(&self, id: u64, key: &Key) -> usize {
        let generation = self.generations.get(&id);
        let piece_count = generation.and_then(|generation| generation.pieces.get(key));
        piece_count.map_or(0, |count| *count as usize * PIECE_BYTES)
    }

    fn applied(&mut self, id: u64) -> io::Result<Option<Vec<u8>>> {
        let Some(generation) = self.generations.get(&id) else {
            return Ok(None);
        };
        catch_panic(|| Ok(generation.tree.get(APPLIED)?.map(|record| record.to_vec())))
    }

    /// Also notes each object's number of pieces, and which objects still have an earlier release's
    /// layout. `migrate` rewrites such an object in the current layout.
    fn scan_objects(
        &mut self,
        id: u64,
        each: &mut dyn FnMut(Key, Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(generation) = self.generations.get_mut(&id) else {
            return Ok(());
        };
        let mut to_migrate_now = Vec::new();
        catch_panic(|| {
            for object in objects::scan(&generation.tree, None) {
                let object = object?;
                let key = object.key;
                if let Some(old_row_key) = object.old_row_key {
                    // The old layout did not escape NUL, so such a row may collide with another.
                    let may_collide = key.contains('\0');
                    // An interrupted migration wrote the new rows, but left the old ones behind.
                    let is_half_migrated = object.record.is_none();
                    if may_collide || is_half_migrated {
                        to_migrate_now.push((key.clone(), old_row_key));
                    } else {
                        // Keep the old layout for now, which a rolled-back release can still read.
                        generation.unmigrated.insert(key.clone(), old_row_key);
                    }
                }
                let Some(record) = object.record else {
                    continue;
                };
                if object.pieces > 1 {
                    generation.pieces.insert(key.clone(), object.pieces);
                }
                each(key, record)?;
            }
            Ok(())
        })?;
        for (key, old_row_key) in to_migrate_now {
            generation.migrate(&mut self.disk, key, &old_row_key)?;
        }
        Ok(())
    }

    fn objects_after(
        &mut self,
        id: u64,
        after: Option<&Key>,
        bytes: usize,
    ) -> io::Result<Vec<(Key, Vec<u8>)>> {
        let Some(generation) = self.generations.get_mut(&id) else {
            return Ok(Vec::new());
        };
        // A scan can start after a key only if all objects have the current layout.
        for (key, old_row_key) in take(&mut generation.unmigrated) {
            generation.migrate(&mut self.disk, key, &old_row_key)?;
        }
        let (mut found, mut size) = (Vec::new(), 0);
        catch_panic(|| {
            for object in objects::scan(&generation.tree, after) {
                let object = object?;
                size += object.key.len() + object.record.as_ref().map_or(0, Vec::len);
                if let Some(record) = object.record {
                    found.push((object.key, record));
                }
                if size >= bytes {
                    break;
                }
            }
            Ok(())
        })?;
        Ok(found)
    }

    fn drop_generation(&mut self, id: u64, limit: usize) -> io::Result<bool> {
        // A running defragmentation is cancelled, because its copy would keep the dropped tree.
        if self.defragmentation.is_some() {
            self.discard_copy();
        }
        let Some(generation) = self.generations.get_mut(&id) else {
            return Ok(true);
        };
        let done = remove_some(generation.tree.iter(), &mut generation.tree, limit)? < limit;
        if done {
            self.generations.remove(&id);
            let name = tree_name(id);
            self.disk.db.drop_tree(name).map_err(to_io_error)?;
        }
        self.sync()?;
        Ok(done)
    }

    fn generations(&mut self) -> io::Result<Vec<u64>> {
        Ok(self.generations.keys().copied().collect())
    }

    /// Syncs sled before the journal. Otherwise a crash could keep new log records but lose an
    /// earlier write to sled, such as the log's new start after a purge, and so leave a gap.
    fn flush(&mut self) -> io::Result<()> {
        self.sync()?;
        let is_journaled = self.log.try_write()?;
        if is_journaled {
            return Ok(());
        }
        // The active journal is full. The other one can be reused once sled has its older records.
        while self.log.other_journal_is_needed() {
            self.step_deferred()?;
        }
        self.sync()?;
        let is_journaled = self.log.try_write()?;
        if is_journaled {
            return Ok(());
        }
        // The new records do not fit into an empty journal, so they go directly to sled.
        self.log.copy_all_to_sled(&mut self.disk)?;
        self.sync()
    }

    /// Usually skips the sync of sled, so it is enough only if the records depend on no such write.
    fn flush_log(&mut self) -> io::Result<()> {
        let is_journaled = self.log.try_write()?;
        if is_journaled { Ok(()) } else { self.flush() }
    }

    fn has_deferred(&self) -> bool {
        self.log.is_copy_due()
    }

    /// Copies some records from the other journal to sled: more of them if many were just written.
    fn step_deferred(&mut self) -> io::Result<()> {
        let mut bytes_to_copy = self
            .log
            .take_bytes_due_for_copy(MAX_STEP_BYTES)
            .max(STEP_BYTES);
        while bytes_to_copy > 0 && self.log.other_journal_is_needed() {
            let copied = self.log.copy_to_sled(STEP_BYTES, &mut self.disk)?;
            bytes_to_copy = bytes_to_copy.saturating_sub(copied);
        }
        Ok(())
    }

    fn reclaim(&mut self, in_use: InUse, min_waste: u64) -> DiskUsage {
        self.check_waste(in_use, min_waste)
    }

    fn is_reclaiming(&self) -> bool {
        self.journal_slack.is_some() || self.defragmentation.is_some()
    }

    fn step_reclaim(&mut self) -> io::Result<()> {
        self.reclaim_some()
    }

    fn check_space(&mut self) -> DiskSpace {
        let checked_at = self.space_checked_at;
        if checked_at.is_none_or(|at| at.elapsed() >= SPACE_CHECK_EVERY) {
            self.space_checked_at = Some(Instant::now());
            let files = [&self.disk.file]
                .into_iter()
                .chain(self.log.growing_files());
            let spaces = files.map(|file| {
                refill_reserve(file).unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot determine the free disk space");
                    DiskSpace::Enough
                })
            });
            self.space = spaces.max().unwrap_or(DiskSpace::Enough);
            // The reserves come first. The next check retries a ballast that did not fit.
            _ = ballast::refill(&self.dir);
            if self.space != DiskSpace::Enough && self.defragmentation.is_some() {
                self.abandon_defragmentation(&io::ErrorKind::StorageFull.into());
            }
        }
        self.space
    }
}

fn tree_name(id: u64) -> String {
    format!("state-{id}")
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("unknown").to_owned()
}

fn to_io_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        sled::Error::Corruption { at, .. } => damaged(match at {
            // sled reports an offset only for its append-only file, `db`.
            Some(at) => format!("its file db is corrupt at byte {}", at.lid()),
            None => "one of its files (conf, db, snap.*) is corrupt".to_owned(),
        }),
        other => io::Error::other(other.to_string()),
    }
}

/// Runs `read`, and reports a panic as corruption. sled reads lazily, and may panic on a damaged page.
fn catch_panic<T>(read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|panic| Err(damaged(panic_text(&*panic))))
}

/// Removes up to `limit` keys that `rows` yields; returns how many there were.
fn remove_some(rows: sled::Iter, tree: &mut Tree, limit: usize) -> io::Result<usize> {
    let mut batch = Batch::default();
    let mut count = 0;
    for key in rows.keys().take(limit) {
        let key = key.map_err(to_io_error)?;
        // An earlier release wrote rows with very long keys. A batch would keep all of those keys
        // in memory.
        if key.len() > PIECE_BYTES {
            tree.remove(key)?;
        } else {
            batch.remove(key);
        }
        count += 1;
    }
    if count > 0 {
        tree.apply_batch(batch)?;
    }
    Ok(count)
}

/// sled cannot survive a full disk, so a *reserve* of blocks is preallocated beyond the end of
/// `file`. Refills that reserve if it is low, and reports the remaining space. The caller treats a
/// file system that cannot preallocate as having enough space.
fn refill_reserve(file: &File) -> io::Result<DiskSpace> {
    let metadata = file.metadata()?;
    // The reserve is the part of the allocated 512-byte blocks that the file does not use yet.
    let left = (metadata.blocks() * 512).saturating_sub(metadata.len());
    if !disk_space::is_short(left) {
        let file_system = fstatvfs(file)?;
        // A file system that does not report its size returns zeros.
        let has_spare_space = file_system.f_blocks == 0
            || file_system.f_bavail * file_system.f_frsize >= disk_space::SPARE;
        return Ok(disk_space::classify(left, has_spare_space));
    }
    match fallocate(file, FallocateFlags::KEEP_SIZE, metadata.len(), RESERVE) {
        Ok(()) => Ok(disk_space::classify(RESERVE, true)),
        // Blocks that were allocated before the space ran out still count.
        Err(Errno::NOSPC | Errno::DQUOT) => {
            let left = (file.metadata()?.blocks() * 512).saturating_sub(metadata.len());
            Ok(disk_space::classify(left, false))
        }
        Err(error) => Err(error.into()),
    }
}
