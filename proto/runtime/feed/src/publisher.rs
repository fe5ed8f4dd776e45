//! The server's side of the node feed, which streams Services, EndpointSlices and Nodes to every
//! node. This module decides what to send on each stream, and encodes those bytes once for all
//! streams that need them. It does no I/O.
//!
//! A [`Table`] is all those objects at one revision. A stream is a series of *batches*, and each
//! batch brings the node up to the current table. A batch consists of compressed *chunks*, and a
//! final *commit* frame that tells the node how to apply them:
//!
//! - The first batch replaces the node's table (`COMMIT_REPLACE`): the node deletes every object
//!   that the batch does not name. It has a *checkpoint*, which is a recent table that is already
//!   encoded, and the changes since then. Most objects that a reconnecting node already has are
//!   only named, and not sent again.
//! - Each later batch updates the node's table (`COMMIT_UPDATE`). It has only a *delta*, the
//!   changes since the previous batch.
//!
//! ```text
//! open(since) -> checkpoint + changes, cursor at v7
//! publish v8, publish v9
//! advance(v7) -> delta v7..v9, cursor at v9
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::checkpoint::Checkpoint;
use crate::frame::{self, COMMIT_REPLACE, COMMIT_UPDATE};
use crate::operation::{Action, Chunk, Encoder};
use crate::table::Table;

/// A stream may lag behind the current table by this many bytes of changed objects. Beyond that,
/// its version is freed, and the stream has to be opened again.
pub(crate) const MAX_LAG_BYTES: u64 = 32 << 20;
/// The most earlier versions that are kept for lagging streams.
pub(crate) const MAX_VERSIONS: usize = 256;
/// Outdated chunks that are still being sent may use this many bytes, plus the size of the table.
const MAX_OUTDATED_BYTES: usize = 16 << 20;
/// The checkpoint is dropped once the changes since it was made exceed `1 / CHECKPOINT_DIVISOR` of
/// the table's size.
const CHECKPOINT_DIVISOR: u64 = 8;
/// A batch of up to this many bytes is copied into a single write.
const SMALL_BATCH_BYTES: usize = 4 << 10;

/// A published table.
#[derive(Default)]
struct Version {
    table: Table,
    /// The total bytes of all changes up to this version, like an offset in a log. It identifies
    /// the version, and measures lag: if the current offset is 1500, a stream at 1200 lags by 300.
    offset: u64,
}

/// A stream's position: the version that its node has.
pub struct Cursor(Weak<Version>);

/// One batch for one stream.
pub struct OutgoingBatch {
    /// The position after the batch.
    pub cursor: Cursor,
    /// The compressed size in bytes.
    pub size: usize,
    /// The chunks that are not sent yet.
    chunks: VecDeque<Weak<Bytes>>,
    /// The frame that ends the batch. It is `None` once it is sent.
    commit: Option<Bytes>,
}

/// Owns all versions and chunks. Streams hold only weak references to them, so a weak count shows
/// whether a stream still needs one, and a stalled stream cannot keep one from being freed.
///
/// `open` and `advance` encode chunks on demand, and cache them for other streams. `publish` moves
/// the chunks that a change has invalidated to `outdated`, and `trim` frees them from there.
#[derive(Default)]
pub struct Publisher {
    /// The store's revision. It can advance while the table stays the same.
    revision: u64,
    current: Arc<Version>,
    /// The versions that lagging streams are at, oldest first.
    lagging_versions: Vec<Arc<Version>>,
    /// The checkpoint, with the offset of its table.
    checkpoint: Option<(u64, Checkpoint)>,
    /// For `open`: the objects that have changed since the checkpoint, each encoded in full.
    changes_since_checkpoint: Option<Vec<Chunk>>,
    /// For `advance`: the diffs from an earlier version to the current table, by its offset.
    deltas: BTreeMap<u64, Vec<Chunk>>,
    /// Chunks that no new batch uses, but that a stream may still be sending. The oldest is first.
    outdated: Vec<Chunk>,
}

impl Publisher {
    /// Returns the first batch of a stream, for a node that has every change up to the revision
    /// `since`. If `since` is zero, the batch has the whole table.
    pub fn open(&mut self, since: u64) -> OutgoingBatch {
        // A node is ahead only if the datastore was rolled back.
        let since = if since > self.revision { 0 } else { since };
        let Version { table, offset } = &*self.current;
        let (_, checkpoint) = self
            .checkpoint
            .get_or_insert_with(|| (*offset, Checkpoint::new(table)));
        // Send changed objects whole. A diff is impossible, because it is unknown which version of
        // each object the node has.
        let encode = || encode_changes(&checkpoint.table, table, |_, new| Action::Put(new));
        let changes = self.changes_since_checkpoint.get_or_insert_with(encode);
        let chunks = Vec::from_iter(checkpoint.since(since).chain(changes.iter()).cloned());
        self.batch_of(&chunks, COMMIT_REPLACE)
    }

    /// Returns the delta from `cursor` to the current table. Returns `None` if `trim` has freed the
    /// cursor's version, in which case the stream has to be opened again.
    pub fn advance(&mut self, cursor: &Cursor) -> Option<OutgoingBatch> {
        let from = cursor.0.upgrade()?;
        let to = &self.current.table;
        // `Action::splice` encodes an update as a byte-level diff.
        let encode = || encode_changes(&from.table, to, Action::splice);
        self.deltas.entry(from.offset).or_insert_with(encode);
        Some(self.batch_of(&self.deltas[&from.offset], COMMIT_UPDATE))
    }

    pub fn is_current(&self, cursor: &Cursor) -> bool {
        cursor.0.as_ptr() == Arc::as_ptr(&self.current)
    }

    /// Makes `table` the current one, and returns whether any object has changed.
    pub fn publish(&mut self, table: Table) -> bool {
        self.revision = table.revision;
        let size = |json: Option<&[u8]>| json.map_or(0, |json| json.len() as u64);
        let changes = table.changes_since(&self.current.table);
        let changed_bytes: u64 = changes
            .map(|(_kind, (_key, old, new))| size(old).max(size(new)))
            .sum();
        if changed_bytes == 0 {
            return false;
        }
        let offset = self.current.offset + changed_bytes;
        self.drop_checkpoint_if_old(offset, &table);
        // All cached changes lead to the table that is being replaced.
        for delta in std::mem::take(&mut self.deltas).into_values() {
            self.outdated.extend(delta);
        }
        if let Some(chunks) = self.changes_since_checkpoint.take() {
            self.outdated.extend(chunks);
        }
        let previous = std::mem::replace(&mut self.current, Arc::new(Version { table, offset }));
        self.lagging_versions.push(previous);
        true
    }

    /// Drops the checkpoint if too much has changed between it and the new `table`, which is at
    /// `offset`. The next `open` builds a new one.
    fn drop_checkpoint_if_old(&mut self, offset: u64, table: &Table) {
        let Some((checkpoint_offset, checkpoint)) = &self.checkpoint else {
            return;
        };
        let max_changed_bytes = table.bytes() as u64 / CHECKPOINT_DIVISOR;
        if offset - *checkpoint_offset > max_changed_bytes {
            self.outdated.extend(checkpoint.chunks().cloned());
            self.checkpoint = None;
        }
    }

    /// Frees the tables and chunks that no stream needs. If the remaining ones exceed a limit, the
    /// oldest are freed too.
    pub fn trim(&mut self) {
        self.trim_versions();
        self.trim_deltas();
        self.trim_outdated();
    }

    /// Keeps the versions that a cursor points to, within the limits on lag and on their number.
    fn trim_versions(&mut self) {
        let current_offset = self.current.offset;
        self.lagging_versions.retain(|version| {
            let has_cursor = Arc::weak_count(version) > 0;
            has_cursor && current_offset - version.offset <= MAX_LAG_BYTES
        });
        let surplus = self.lagging_versions.len().saturating_sub(MAX_VERSIONS);
        self.lagging_versions.drain(..surplus);
    }

    /// Keeps the delta from the newest version that a stream lags at, because other streams are
    /// probably at that version too. The deltas from older versions become outdated.
    fn trim_deltas(&mut self) {
        let oldest_kept = self.lagging_versions.last().unwrap_or(&self.current).offset;
        let kept = self.deltas.split_off(&oldest_kept);
        let older = std::mem::replace(&mut self.deltas, kept);
        self.outdated.extend(older.into_values().flatten());
    }

    /// Frees the outdated chunks that no stream is sending. If the rest exceeds the limit, the
    /// oldest are freed too, and their streams cannot finish their batch.
    fn trim_outdated(&mut self) {
        self.outdated.retain(|chunk| Arc::weak_count(chunk) > 0);
        let limit = MAX_OUTDATED_BYTES + self.current.table.bytes();
        let mut used: usize = self.outdated.iter().map(|chunk| chunk.len()).sum();
        let mut surplus = 0;
        while used > limit {
            used -= self.outdated[surplus].len();
            surplus += 1;
        }
        self.outdated.drain(..surplus);
    }

    fn batch_of(&self, chunks: &[Chunk], commit_type: u8) -> OutgoingBatch {
        let checksum = self.current.table.checksum();
        OutgoingBatch {
            cursor: Cursor(Arc::downgrade(&self.current)),
            size: chunks.iter().map(|chunk| chunk.len()).sum(),
            chunks: chunks.iter().map(Arc::downgrade).collect(),
            commit: Some(frame::commit(commit_type, self.revision, checksum)),
        }
    }
}

impl OutgoingBatch {
    pub fn is_sent(&self) -> bool {
        self.commit.is_none()
    }

    /// Returns the next bytes to send. Returns `None` if the whole batch is sent, or if
    /// [`Publisher::trim`] has freed the batch's remaining chunks.
    pub fn next_bytes(&mut self) -> Option<Bytes> {
        let mut joined = Vec::new();
        while let Some(chunk) = self.chunks.front() {
            let chunk = chunk.upgrade()?;
            self.chunks.pop_front();
            // A large batch is sent chunk by chunk without copying. A small one is joined.
            if self.size > SMALL_BATCH_BYTES {
                return Some(Bytes::clone(&chunk));
            }
            joined.extend_from_slice(&chunk);
        }
        let commit = self.commit.take()?;
        joined.extend_from_slice(&commit);
        Some(joined.into())
    }
}

/// Encodes the difference between two tables. `update` gets the old and the new JSON of a modified
/// object, and chooses how the modification is sent.
fn encode_changes<'a>(
    from: &'a Table,
    to: &'a Table,
    update: fn(&'a [u8], &'a [u8]) -> Action<'a>,
) -> Vec<Chunk> {
    let mut encoder = Encoder::default();
    for (kind, (key, old, new)) in to.changes_since(from) {
        let action = match (old, new) {
            (Some(old), Some(new)) => update(old, new),
            (None, Some(new)) => Action::Put(new),
            (_, None) => Action::Remove,
        };
        encoder.push(kind, key, action);
    }
    encoder.finish()
}
