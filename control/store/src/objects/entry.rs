//! An entry: one stored object at one revision, as its served JSON and its parsed metadata.
//!
//! Typed forms are decoded on demand, and kept in a process-wide cache that is bounded in bytes. An object that cannot
//! be decoded is an error, and is never reported as absent.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;
use caravel_api::{Encoded, Key, Kind, Meta, Revision};
use caravel_codec::splice::without_managed_fields;
use caravel_host::PerHost;
use parking_lot::Mutex;

pub(crate) mod cache;
pub(crate) mod decoded_size;

/// An object is large if it takes at least this many bytes once it is decoded.
const LARGE: usize = 1 << 20;
/// The largest factor by which JSON grows when it is decoded.
const MAX_EXPANSION: usize = 256;

/// The bytes of all objects in memory, current or superseded, and of the watch frames that were
/// encoded from them. In a simulation, each host in the process has its own counter.
static HELD: PerHost<AtomicU64> = PerHost::new(AtomicU64::default);

pub(crate) fn bytes_in_memory() -> u64 {
    HELD.load(Ordering::Relaxed)
}

/// Bytes that count towards `HELD` until their last reference is dropped.
pub(crate) struct Held {
    bytes: Bytes,
    /// The counter that was raised. In a simulation, another host may drop the bytes.
    counter: &'static AtomicU64,
}

impl Held {
    /// Returns the same bytes, which now count towards `HELD`.
    pub fn track(bytes: Bytes) -> Bytes {
        HELD.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Bytes::from_owner(Held {
            bytes,
            counter: &HELD,
        })
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.counter
            .fetch_sub(self.bytes.len() as u64, Ordering::Relaxed);
    }
}

/// The estimated bytes of a label, an owner or a finalizer in [`Meta`].
const META_ITEM: usize = 128;

/// A stored object cannot be read as the kind it is kept under.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{key} at revision {revision} cannot be read as {kind}: {cause}")]
pub struct Undecodable {
    pub key: Key,
    pub revision: Revision,
    pub kind: &'static str,
    pub cause: Arc<serde_json::Error>,
}

/// The ID of a field that field selectors use, and the hash of the field's value. The hash is
/// `None` if the object cannot be decoded.
pub(crate) type CachedField = (u64, Option<u64>);

/// One object at one revision.
pub struct Entry {
    /// The value that [`Entry::summary`] has computed.
    summary: std::sync::OnceLock<Box<dyn Any + Send + Sync>>,
    pub key: Key,
    pub revision: Revision,
    pub meta: Arc<Meta>,
    /// The object at its storage version, with `metadata.resourceVersion` filled in.
    pub json: Bytes,
    /// The start and the end of the `resourceVersion`'s value in `json`.
    slot: (u32, u32),
    /// The selectable fields that have been computed, newest first.
    pub(crate) fields: Mutex<Box<[CachedField]>>,
    /// The `HELD` counter to which the size of `meta` was added.
    counter: &'static AtomicU64,
    /// Whether the typed object was ever cached. If such an object has to be decoded again, the
    /// cache is too small.
    was_decoded: AtomicBool,
    /// The estimated bytes of the decoded object, or 0 before the first estimate.
    decoded_size: AtomicU32,
    /// The cached typed and serialized forms of the object.
    forms: Mutex<Vec<cache::Cached>>,
}

/// Compares addresses: an entry is immutable, and successive states of the store share the entries
/// that did not change.
impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.counter
            .fetch_sub(meta_size(&self.meta) as u64, Ordering::Relaxed);
    }
}

/// Estimates the memory of parsed metadata. Short labels take ten times the size of their JSON.
pub(crate) fn meta_size(meta: &Meta) -> usize {
    (meta.labels.len() + meta.owners.len() + meta.finalizers.len()) * META_ITEM
}

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}@{}({} bytes)",
            self.key,
            self.revision,
            self.json.len()
        )
    }
}

impl Entry {
    /// Creates an entry, and writes `revision` into the object's `resourceVersion`.
    pub(crate) fn new(key: Key, revision: Revision, object: &Encoded) -> Self {
        Entry::stamped(key, revision, object.stamped(revision))
    }

    /// Creates an entry from an object whose `resourceVersion` is already `revision`.
    pub(crate) fn stamped(key: Key, revision: Revision, object: Encoded) -> Self {
        // Objects are at most MAX_OBJECT bytes, so offsets fit.
        let slot = (object.slot.start as u32, object.slot.end as u32);
        HELD.fetch_add(meta_size(&object.meta) as u64, Ordering::Relaxed);
        Entry {
            key,
            revision,
            meta: object.meta,
            json: Held::track(object.json),
            slot,
            fields: Default::default(),
            summary: Default::default(),
            counter: &HELD,
            was_decoded: AtomicBool::new(false),
            decoded_size: AtomicU32::new(0),
            forms: Mutex::default(),
        }
    }

    /// Returns a small value that `derive` computes once, and that is kept as long as the entry. An
    /// entry holds only one such value, so all callers must use the same type for a kind. A call
    /// with another type returns `None`.
    pub fn summary<T: Any + Send + Sync>(&self, derive: impl FnOnce() -> T) -> Option<&T> {
        self.summary
            .get_or_init(|| Box::new(derive()))
            .downcast_ref()
    }

    /// Returns the unchanged object in the form that a transaction writes.
    pub fn encoded(&self) -> Encoded {
        Encoded {
            json: self.json.clone(),
            slot: self.slot(),
            meta: self.meta.clone(),
        }
    }

    pub(crate) fn slot(&self) -> std::ops::Range<usize> {
        self.slot.0 as usize..self.slot.1 as usize
    }

    /// The estimated bytes of the decoded object.
    pub fn decoded_size(&self) -> usize {
        let mut size = self.decoded_size.load(Ordering::Relaxed);
        if size == 0 {
            size = u32::try_from(decoded_size::decoded_size(&self.json)).unwrap_or(u32::MAX);
            self.decoded_size.store(size, Ordering::Relaxed);
        }
        size as usize
    }

    /// Whether the decoded object is so large that a caller may keep copies of it only while it
    /// holds a permit from [`caravel_host::memory::large_object_turn`].
    pub fn is_large(&self) -> bool {
        let may_be_large = self.json.len() >= LARGE / MAX_EXPANSION;
        may_be_large && self.decoded_size() >= LARGE
    }

    /// Returns the typed object, without `managedFields`. A caller can still write the object back,
    /// because an update without `managedFields` keeps the stored ones. Callers share one decoded
    /// object while the cache has room for it, or while anybody holds it.
    pub fn decode<K: Kind>(self: &Arc<Self>) -> Result<Arc<K>, Undecodable> {
        if let Some(typed) = self.decoded()
            && let Ok(typed) = typed.downcast::<K>()
        {
            return Ok(typed);
        }
        let decoded: Arc<K> = Arc::new(
            caravel_codec::from_slice(&without_managed_fields(&self.json)).map_err(|cause| {
                Undecodable {
                    key: self.key.clone(),
                    revision: self.revision,
                    kind: &K::resource_type().kind,
                    cause: Arc::new(cause),
                }
            })?,
        );
        self.set_decoded(decoded.clone());
        Ok(decoded)
    }
}

/// The objects of one kind.
pub(crate) type Objects = imbl::OrdMap<Key, Arc<Entry>>;
