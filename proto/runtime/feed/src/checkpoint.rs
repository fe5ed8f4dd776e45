//! A checkpoint is a table that is encoded once, and serves nodes at any earlier revision or none.
//!
//! Its objects are sorted newest first, so a node needs only the first chunks. The node finds
//! deletions from the list of all keys. No history is needed, so this works after a restart and on
//! every server.

use std::cmp::Reverse;

use crate::kind::Kind;
use crate::operation::{Action, CHUNK_SIZE, Chunk, Encoder};
use crate::table::Table;

/// Each later chunk is twice as large, so a node gets about twice what it needs at most.
const FIRST_CHUNK: usize = 4 << 10;

pub(crate) struct Checkpoint {
    pub table: Table,
    keys: Vec<Chunk>,
    /// Groups of chunks, each with the highest revision of its objects, newest first.
    objects: Vec<(u64, Vec<Chunk>)>,
}

impl Checkpoint {
    pub fn new(table: &Table) -> Self {
        let mut keys = Encoder::default();
        let mut records = Vec::new();
        for kind in Kind::ALL {
            for (key, record) in &table.section(kind).records {
                keys.push(kind, key, Action::Keep);
                records.push((kind, key, record));
            }
        }
        records.sort_by_key(|(.., record)| Reverse(record.revision));

        let mut objects = Vec::new();
        let mut records = records.into_iter().peekable();
        let mut limit = FIRST_CHUNK;
        while let Some(&(.., newest)) = records.peek() {
            let mut encoder = Encoder::default();
            let mut size = 0;
            while let Some((kind, key, record)) = records.next_if(|_| size < limit) {
                encoder.push(kind, key, Action::Put(&record.json));
                size += record.json.len();
            }
            objects.push((newest.revision, encoder.finish()));
            // The other half leaves room for the keys.
            limit = (limit * 2).min(CHUNK_SIZE / 2);
        }
        Self {
            table: table.clone(),
            keys: keys.finish(),
            objects,
        }
    }

    /// The chunks for a node that has every change up to `revision`.
    pub fn since(&self, revision: u64) -> impl Iterator<Item = &Chunk> {
        let needed = self
            .objects
            .partition_point(|(newest, _)| *newest > revision);
        let keys = (needed < self.objects.len()).then_some(&self.keys);
        let objects = self.objects[..needed].iter().map(|(_, chunks)| chunks);
        keys.into_iter().chain(objects).flatten()
    }

    pub fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        let objects = self.objects.iter().flat_map(|(_, chunks)| chunks);
        self.keys.iter().chain(objects)
    }
}
