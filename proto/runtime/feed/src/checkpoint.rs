//! Builds a *checkpoint*: the Services, EndpointSlices and Nodes at one revision (a [`Table`]),
//! encoded in compressed chunks. A server encodes it once, and uses it to bring each node that
//! connects up to date.
//!
//! A checkpoint's objects are sorted newest first, so a node that has an earlier revision needs
//! only the first chunks. The node also gets the list of all keys, and deletes the objects that are
//! not in that list. No history of changes is needed, so this works after a restart and on every
//! server.
//!
//! ```text
//! groups of objects, by revision:   A = 90..71   B = 70..41   C = 40..1
//! a node at revision 90 gets        the keys
//! a node at revision 60 gets        the keys, A and B
//! a new node gets                   A, B and C
//! ```

use std::cmp::Reverse;

use crate::kind::Kind;
use crate::operation::{Action, Chunk, Encoder, TARGET_CHUNK_BYTES};
use crate::table::Table;

/// The objects are encoded in groups. Each group is twice as large as the previous one, so a node
/// receives at most about twice the bytes that it needs.
const FIRST_GROUP_BYTES: usize = 4 << 10;

pub(crate) struct Checkpoint {
    pub table: Table,
    keys: Vec<Chunk>,
    /// Groups of chunks, each with the highest revision of its objects, newest first.
    groups: Vec<(u64, Vec<Chunk>)>,
}

impl Checkpoint {
    pub fn new(table: &Table) -> Self {
        let mut keys = Encoder::default();
        let mut records = Vec::new();
        for kind in Kind::ALL {
            for (key, record) in &table.section(kind).records {
                // `Keep` names an object without sending it, so that the node does not delete it.
                keys.push(kind, key, Action::Keep);
                records.push((kind, key, record));
            }
        }
        records.sort_by_key(|(.., record)| Reverse(record.revision));

        let mut groups = Vec::new();
        let mut records = records.into_iter().peekable();
        let mut limit = FIRST_GROUP_BYTES;
        // Each iteration encodes one group, which takes records until it has `limit` bytes.
        while let Some(&(.., newest)) = records.peek() {
            let mut encoder = Encoder::default();
            let mut size = 0;
            while let Some((kind, key, record)) = records.next_if(|_| size < limit) {
                encoder.push(kind, key, Action::Put(&record.json));
                size += record.json.len();
            }
            groups.push((newest.revision, encoder.finish()));
            // `size` counts only the JSON. Half of a chunk is left for the objects' keys.
            limit = (limit * 2).min(TARGET_CHUNK_BYTES / 2);
        }
        Self {
            table: table.clone(),
            keys: keys.finish(),
            groups,
        }
    }

    /// The chunks for a node that has every change up to `revision`. The list of keys is omitted if
    /// the node needs all objects anyway.
    pub fn since(&self, revision: u64) -> impl Iterator<Item = &Chunk> {
        let needed_groups = self
            .groups
            .partition_point(|(newest, _)| *newest > revision);
        let keys = (needed_groups < self.groups.len()).then_some(&self.keys);
        let objects = self.groups[..needed_groups]
            .iter()
            .map(|(_, chunks)| chunks);
        keys.into_iter().chain(objects).flatten()
    }

    pub fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        let objects = self.groups.iter().flat_map(|(_, chunks)| chunks);
        self.keys.iter().chain(objects)
    }
}
