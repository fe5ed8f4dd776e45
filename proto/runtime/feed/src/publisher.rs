//! The server's side of the node feed, which streams Services, EndpointSlices and Nodes to every
//! node. This module decides what to send on each stream, and encodes those bytes once for all
//! streams that need them. It does no I/O.
//!
//! A *table* is all those objects at one revision. A *batch* takes a node from one table to a later
//! one, and consists of compressed *chunks* and a final *commit* frame.
//!
//! A *version* is a published table. Its *churn* is the total size in bytes of all changes up to
//! that version. So a stream's lag is the current churn minus the churn of the stream's version.
//!
//! A new stream gets the *checkpoint* (a recent table, already encoded) and the *tail* (the changes
//! since the checkpoint). Each later batch is a *delta* from the stream's version to the current
//! one.
//!
//! ```text
//! open(since) -> checkpoint + tail, cursor at v7
//! publish v8, publish v9
//! advance(v7) -> one delta v7..v9, cursor at v9
//! ```
//!
//! Streams hold only weak references to tables and chunks, so a stalled one pins no memory beyond
//! the limits here.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;

use crate::checkpoint::Checkpoint;
use crate::frame::{self, COMMIT_REPLACE, COMMIT_UPDATE};
use crate::operation::{Action, Chunk, Encoder};
use crate::table::Table;

/// A stream ends when the objects that have changed since its last batch have this many bytes.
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

#[derive(Default)]
struct Version {
    table: Table,
    /// The bytes of all objects that have changed up to this version. It identifies the version.
    churn: u64,
}

/// A stream's position: the version that its node has.
pub struct Cursor(Weak<Version>);

/// One batch for one stream.
pub struct Delivery {
    /// The position after the batch.
    pub cursor: Cursor,
    /// The compressed size in bytes.
    pub size: usize,
    chunks: VecDeque<Weak<Bytes>>,
    commit: Option<Bytes>,
}

impl Delivery {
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
            if self.size > SMALL_BATCH_BYTES {
                return Some(Bytes::clone(&chunk));
            }
            joined.extend_from_slice(&chunk);
        }
        joined.extend_from_slice(&self.commit.take()?);
        Some(joined.into())
    }
}

#[derive(Default)]
pub struct Publisher {
    /// The store's revision. It can advance while the table stays the same.
    revision: u64,
    current: Arc<Version>,
    /// The versions that lagging streams are at, oldest first.
    earlier: Vec<Arc<Version>>,
    /// The checkpoint, with the churn of its table.
    checkpoint: Option<(u64, Checkpoint)>,
    /// The changes from the checkpoint to the current table, as whole objects.
    tail: Option<Vec<Chunk>>,
    /// The encoded deltas that lead to the current table, by the churn of the version that they
    /// start from.
    deltas: BTreeMap<u64, Vec<Chunk>>,
    /// Chunks that no new batch uses, oldest first.
    outdated: Vec<Chunk>,
}

impl Publisher {
    /// Makes `table` the current one, and returns whether any object has changed.
    pub fn publish(&mut self, table: Table) -> bool {
        self.revision = table.revision;
        let size = |json: Option<&[u8]>| json.map_or(0, |json| json.len() as u64);
        let changes = table.changes_since(&self.current.table);
        let changed: u64 = changes
            .map(|(_, (_, old, new))| size(old).max(size(new)))
            .sum();
        if changed == 0 {
            return false;
        }
        let churn = self.current.churn + changed;
        let tolerated = table.bytes() as u64 / CHECKPOINT_DIVISOR;
        if let Some((_, checkpoint)) = self
            .checkpoint
            .take_if(|(checkpoint_churn, _)| churn - *checkpoint_churn > tolerated)
        {
            self.outdated.extend(checkpoint.chunks().cloned());
        }
        let deltas = std::mem::take(&mut self.deltas).into_values();
        self.outdated
            .extend(deltas.chain(self.tail.take()).flatten());
        let next = Arc::new(Version { table, churn });
        self.earlier
            .push(std::mem::replace(&mut self.current, next));
        true
    }

    /// Returns the first batch of a stream, for a node that has every change up to the revision
    /// `since`. If `since` is zero, the batch has the whole table.
    pub fn open(&mut self, since: u64) -> Delivery {
        // A node is ahead only if the datastore was rolled back.
        let since = if since > self.revision { 0 } else { since };
        let Version { table, churn } = &*self.current;
        let (_, checkpoint) = self
            .checkpoint
            .get_or_insert_with(|| (*churn, Checkpoint::new(table)));
        // Send changed objects whole. The node may be at any revision between the checkpoint and
        // the current table, so there is no known old JSON to send a byte-level diff against.
        let encode_tail = || encode_changes(&checkpoint.table, table, |_, new| Action::Put(new));
        let tail = self.tail.get_or_insert_with(encode_tail);
        let chunks = Vec::from_iter(checkpoint.since(since).chain(tail.iter()).cloned());
        self.delivery(&chunks, COMMIT_REPLACE)
    }

    pub fn is_current(&self, cursor: &Cursor) -> bool {
        cursor.0.as_ptr() == Arc::as_ptr(&self.current)
    }

    /// The latest state of each object that has changed since `cursor`. Returns `None` if the stream has to be opened again.
    pub fn advance(&mut self, cursor: &Cursor) -> Option<Delivery> {
        let from = cursor.0.upgrade()?;
        let to = &self.current.table;
        // `Action::splice` encodes an update as a byte-level diff.
        let encode = || encode_changes(&from.table, to, Action::splice);
        self.deltas.entry(from.churn).or_insert_with(encode);
        Some(self.delivery(&self.deltas[&from.churn], COMMIT_UPDATE))
    }

    /// Frees the tables and chunks that no stream needs. If the remaining ones exceed a limit, the
    /// oldest are freed too.
    pub fn trim(&mut self) {
        let churn = self.current.churn;
        self.earlier.retain(|version| {
            Arc::weak_count(version) > 0 && churn - version.churn <= MAX_LAG_BYTES
        });
        self.earlier
            .drain(..self.earlier.len().saturating_sub(MAX_VERSIONS));
        // Keep only the delta from the previous version, which other streams probably need too.
        let previous = self.earlier.last().map_or(churn, |version| version.churn);
        let recent = self.deltas.split_off(&previous);
        let older = std::mem::replace(&mut self.deltas, recent);
        self.outdated.extend(older.into_values().flatten());
        self.outdated.retain(|chunk| Arc::weak_count(chunk) > 0);

        let used: usize = self.outdated.iter().map(|chunk| chunk.len()).sum();
        let mut excess = used.saturating_sub(MAX_OUTDATED_BYTES + self.current.table.bytes());
        self.outdated.retain(|chunk| {
            let is_kept = excess == 0;
            excess = excess.saturating_sub(chunk.len());
            is_kept
        });
    }

    fn delivery(&self, chunks: &[Chunk], commit: u8) -> Delivery {
        let checksum = self.current.table.checksum();
        Delivery {
            cursor: Cursor(Arc::downgrade(&self.current)),
            size: chunks.iter().map(|chunk| chunk.len()).sum(),
            chunks: chunks.iter().map(Arc::downgrade).collect(),
            commit: Some(frame::commit(commit, self.revision, checksum)),
        }
    }
}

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
