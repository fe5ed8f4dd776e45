//! A *table* holds the Services, EndpointSlices and Nodes at one revision. Servers stream these
//! objects to nodes, and both sides keep a table. A *batch* is one message, which updates a node's
//! table to a later revision.
//!
//! Clones of a table share memory, so comparing two of them reads only their differences.

use std::io::Read as _;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use ring::digest::{SHA256, digest};

use crate::error::FeedError;
use crate::frame::{Batch, MAX_CHUNK_BYTES};
use crate::kind::Kind;
use crate::operation::{self, Action};

#[derive(Clone)]
pub(crate) struct Record {
    /// On a server, the revision at which the JSON last changed, or a later revision. On a node,
    /// this field is always 0.
    pub revision: u64,
    pub json: Arc<[u8]>,
    hash: u128,
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash && self.revision == other.revision
    }
}

/// The revision of every record on a node.
const NO_REVISION: u64 = 0;

/// A key, with its old and its new JSON.
type Difference<'a> = (&'a str, Option<&'a [u8]>, Option<&'a [u8]>);

/// The objects of one kind, by `namespace/name`.
#[derive(Clone, Default)]
pub struct Section {
    pub(crate) records: OrdMap<Arc<str>, Record>,
    /// The sum of the records' hashes.
    checksum: u128,
    bytes: usize,
}

impl Section {
    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.records
            .iter()
            .map(|(key, record)| (&**key, &*record.json))
    }

    /// Adds or replaces an object. If its JSON is unchanged, it keeps its earlier revision.
    pub fn put(&mut self, key: &str, revision: u64, json: &[u8]) {
        if self.records.get(key).is_some_and(|old| *old.json == *json) {
            return;
        }
        // The hash is the first 16 bytes of the SHA-256 digest.
        let record = Record {
            revision,
            json: json.into(),
            hash: bytes::Buf::get_u128(&mut digest(&SHA256, json).as_ref()),
        };
        self.insert(key, record);
    }

    pub fn remove(&mut self, key: &str) {
        if let Some(old) = self.records.remove(key) {
            self.subtract(&old);
        }
    }

    pub fn changes_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = Difference<'a>> {
        earlier.records.diff(&self.records).map(|item| match item {
            DiffItem::Add(key, new) => (&**key, None, Some(&*new.json)),
            DiffItem::Update { old, new } => (&**new.0, Some(&*old.1.json), Some(&*new.1.json)),
            DiffItem::Remove(key, old) => (&**key, Some(&*old.json), None),
        })
    }

    fn insert(&mut self, key: &str, record: Record) {
        self.checksum = self.checksum.wrapping_add(record.hash);
        self.bytes += record.json.len();
        if let Some(old) = self.records.insert(key.into(), record) {
            self.subtract(&old);
        }
    }

    fn subtract(&mut self, old: &Record) {
        self.checksum = self.checksum.wrapping_sub(old.hash);
        self.bytes -= old.json.len();
    }

    /// Applies one operation. `previous` is this section before the batch. Returns `None` if a
    /// splice, which replaces the middle of an object's JSON, does not fit the old object.
    fn apply(&mut self, key: &str, action: Action<'_>, previous: &Self) -> Option<()> {
        match action {
            Action::Put(json) => self.put(key, NO_REVISION, json),
            Action::Remove => self.remove(key),
            // A batch that replaces the table starts from an empty one. `Keep` copies an object
            // over.
            Action::Keep => {
                if let Some(record) = previous.records.get(key) {
                    self.insert(key, record.clone());
                }
            }
            Action::Splice {
                prefix,
                suffix,
                middle,
            } => {
                let (start, rest) = previous.records.get(key)?.json.split_at_checked(prefix)?;
                let end = &rest[rest.len().checked_sub(suffix)?..];
                self.put(key, NO_REVISION, &[start, middle, end].concat());
            }
        }
        Some(())
    }
}

#[derive(Clone, Default)]
pub struct Table {
    pub revision: u64,
    sections: [Section; 3],
}

impl Table {
    pub fn section(&self, kind: Kind) -> &Section {
        &self.sections[kind as usize]
    }

    pub fn section_mut(&mut self, kind: Kind) -> &mut Section {
        &mut self.sections[kind as usize]
    }

    /// Returns the table after `batch`. A large batch needs a lot of CPU time.
    ///
    /// # Errors
    /// The batch is malformed, or the result differs from the server's table. The node must then
    /// fetch the whole table.
    pub fn apply(&self, batch: &Batch) -> Result<Self, FeedError> {
        let mut next = if batch.replaces_table {
            Self::default()
        } else {
            self.clone()
        };
        next.revision = batch.revision;
        for chunk in &batch.chunks {
            let mut operations = Vec::new();
            let decoder = zstd::Decoder::with_buffer(&chunk[..])?;
            decoder
                .take(MAX_CHUNK_BYTES as u64)
                .read_to_end(&mut operations)?;
            let mut input = &operations[..];
            while !input.is_empty() {
                let (kind, key, action) =
                    operation::decode(&mut input).ok_or(FeedError::Malformed)?;
                let applied = next
                    .section_mut(kind)
                    .apply(key, action, self.section(kind));
                applied.ok_or(FeedError::Diverged)?;
            }
        }
        if next.checksum() != batch.checksum {
            return Err(FeedError::Diverged);
        }
        Ok(next)
    }

    pub(crate) fn checksum(&self) -> u128 {
        let sums = self.sections.iter().map(|section| section.checksum);
        sums.fold(0, u128::wrapping_add)
    }

    /// The size of all JSON.
    pub(crate) fn bytes(&self) -> usize {
        self.sections.iter().map(|section| section.bytes).sum()
    }

    pub(crate) fn changes_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (Kind, Difference<'a>)> {
        Kind::ALL.into_iter().flat_map(move |kind| {
            let changes = self.section(kind).changes_since(earlier.section(kind));
            changes.map(move |difference| (kind, difference))
        })
    }
}
