//! One object at one revision, as it is served: JSON with its revision in place, and what is known without decoding.
//!
//! Typed forms are decoded on demand and kept in a cache bounded in bytes for the whole process. What cannot be
//! decoded is an error, never "absent".

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use caravel_api::{Encoded, Key, Kind, Meta, Revision};
use caravel_codec::splice::without_managed_fields;
use caravel_host::{PerHost, memory};
use parking_lot::Mutex;

/// Bytes of all objects in memory, present and past, and of the frames made of them; whoever keeps them.
/// Each charge remembers its counter, since a simulation may drop it on another host.
static HELD: PerHost<AtomicU64> = PerHost::new(AtomicU64::default);

pub(crate) fn held() -> u64 {
    HELD.load(Ordering::Relaxed)
}

/// Bytes that count as held until their last copy is gone.
pub(crate) struct Held {
    bytes: Bytes,
    counter: &'static AtomicU64,
}

impl Held {
    pub fn bytes(bytes: Bytes) -> Bytes {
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

/// Typed objects kept for reuse, in estimated bytes.
const DECODED_BYTES: usize = 64 << 20;
/// A typed object takes about this many times its JSON (a pod nine to ten times, by a heap profile).
const DECODED_FACTOR: usize = 10;
/// A struct in a list holds all its fields inline, however short its JSON is: 4 KiB for a volume, and less for most.
const DECODED_ITEM: usize = 2 << 10;
/// The API refuses objects whose lists take more.
const MAX_DECODED_ITEMS: usize = 32 << 20;
/// A label, an owner or a finalizer in [`Meta`].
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

/// The id of a field, and the digest of its value.
pub(crate) type CachedField = (u64, Option<u64>);

/// One object at one revision.
pub struct Entry {
    pub key: Key,
    pub revision: Revision,
    pub meta: Arc<Meta>,
    /// The object at its storage version, `metadata.resourceVersion` filled in.
    pub json: Bytes,
    slot: (u32, u32),
    /// The selectable fields that were asked for, newest first.
    pub(crate) fields: Mutex<Box<[CachedField]>>,
    counter: &'static AtomicU64,
    used: AtomicBool,
    typed: Mutex<Option<Arc<dyn Any + Send + Sync>>>,
}

/// Identity: an entry is immutable, and states share those that did not change.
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

/// Short labels take ten times their JSON.
pub(crate) fn meta_size(meta: &Meta) -> usize {
    (meta.labels.len() + meta.owners.len() + meta.finalizers.len()) * META_ITEM
}

/// Estimates the memory of the typed form of compact JSON.
fn decoded_size(json: &[u8]) -> usize {
    let items = memchr::memmem::find_iter(json, b"},{").count();
    let of_lists = (items * DECODED_ITEM).min(MAX_DECODED_ITEMS);
    of_lists.max(json.len() * DECODED_FACTOR) + 256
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
    /// `object` under `key`, stamped with `revision`.
    pub(crate) fn new(key: Key, revision: Revision, object: &Encoded) -> Self {
        Entry::stamped(key, revision, object.stamped(revision))
    }

    /// An object whose slot holds `revision` already.
    pub(crate) fn stamped(key: Key, revision: Revision, object: Encoded) -> Self {
        // Objects are at most MAX_OBJECT bytes, so offsets fit.
        let slot = (object.slot.start as u32, object.slot.end as u32);
        HELD.fetch_add(meta_size(&object.meta) as u64, Ordering::Relaxed);
        Entry {
            key,
            revision,
            meta: object.meta,
            json: Held::bytes(object.json),
            slot,
            fields: Default::default(),
            counter: &HELD,
            used: AtomicBool::new(false),
            typed: Mutex::new(None),
        }
    }

    /// What to put back to change nothing: the same object, ready for another revision.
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

    /// The object as its type, without `managedFields`: an update that omits them keeps the stored ones.
    /// Decoded once while the cache has room.
    pub fn decode<K: Kind>(self: &Arc<Self>) -> Result<Arc<K>, Undecodable> {
        self.used.store(true, Ordering::Relaxed);
        if let Some(typed) = self.typed.lock().clone()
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
        if self.typed.lock().replace(decoded.clone()).is_none() {
            let cost = decoded_size(&self.json);
            DECODED.lock().add(self, cost);
        }
        Ok(decoded)
    }
}

static DECODED: Mutex<Decoded> = Mutex::new(Decoded {
    entries: VecDeque::new(),
    bytes: 0,
});

/// Which entries hold a typed form, oldest first; those used since get a second chance.
struct Decoded {
    entries: VecDeque<(Weak<Entry>, usize)>,
    bytes: usize,
}

impl Decoded {
    fn add(&mut self, entry: &Arc<Entry>, cost: usize) {
        let limit = DECODED_BYTES.min(memory::DECODED_OBJECTS.bytes());
        self.entries.push_back((Arc::downgrade(entry), cost));
        self.bytes += cost;
        let mut chances = self.entries.len();
        while self.bytes > limit
            && let Some((weak, cost)) = self.entries.pop_front()
        {
            match weak.upgrade() {
                Some(entry) if chances > 0 && entry.used.swap(false, Ordering::Relaxed) => {
                    chances -= 1;
                    self.entries.push_back((weak, cost));
                }
                Some(entry) => {
                    *entry.typed.lock() = None;
                    self.bytes -= cost;
                }
                None => self.bytes -= cost,
            }
        }
    }
}

/// The objects of one kind.
pub(crate) type Objects = imbl::OrdMap<Key, Arc<Entry>>;

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::{Container, Volume};

    #[test]
    fn short_list_items_are_charged_by_their_decoded_size() {
        let json = format!("[{}]", [r#"{"name":"v"}"#; 5000].join(","));
        for item in [size_of::<Volume>(), size_of::<Container>()] {
            assert!(decoded_size(json.as_bytes()) > 5000 * item / 3, "{item}");
        }
    }
}
