//! Caches the results of decoding and re-encoding the store's entries (objects stored as JSON),
//! within memory budgets for the whole process (ADR 86). Each cached result is a *form*:
//!
//! - The cache `DECODED` has the decoded object, and its *outline*: the status and little else.
//! - The cache `SERIALIZED` has the object's bytes in a response format, such as protobuf.
//!
//! A form is stored in its entry, so a cache hit takes no global lock. A [`Cache`] only lists those
//! entries, in order to evict forms. An entry keeps a weak reference to an evicted form that a
//! caller still holds, so that no reader has to decode a second copy.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use caravel_api::Kind;
use caravel_codec::splice;
use caravel_host::{PerHost, memory};
use parking_lot::Mutex;

use super::decoded_size::decoded_size;
use super::{Entry, Held, Undecodable, meta_size};

/// The budget of `DECODED`, in estimated bytes. The budget starts at the minimum, and grows by the
/// size of each object that is needed again after its eviction. For example, the first scan of
/// 30 MiB of objects leaves 8 MiB cached. A second scan grows the budget until all of them fit.
const MIN_DECODED: usize = 8 << 20;
const MAX_DECODED: usize = 64 << 20;
const MAX_SERIALIZED: usize = 512 << 20;
/// The periodic [`sweep`] evicts the forms that nobody reads, down to this many bytes.
const IDLE_BYTES: usize = 2 << 20;
/// Seconds between two sweeps.
const SWEEP_DECODED_SECONDS: u64 = 10;
const SWEEP_SERIALIZED_SECONDS: u64 = 60;
/// The estimated bytes of bookkeeping for one form.
const OVERHEAD: usize = 256;
/// The smallest value of `Cache::cleanup_threshold`.
const MIN_CLEANUP_THRESHOLD: usize = 1024;

/// The estimated bytes of an outline's metadata, without its labels, owners and finalizers.
const OUTLINE_METADATA: usize = 2 << 10;

static DECODED: PerHost<Mutex<Cache>> = PerHost::new(Mutex::default);
static SERIALIZED: PerHost<Mutex<Cache>> = PerHost::new(Mutex::default);

/// An object as [`Entry::decode`] returns it: with its resource version, and without `managedFields`.
pub type Decoded = Arc<dyn Any + Send + Sync>;

/// The format of a cached response. The response always has the object in its storage version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serialization {
    Protobuf,
    /// JSON that differs from the stored bytes.
    Json,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Decoded,
    Outline,
    Serialized(Serialization),
}

/// The value that an entry holds for one form.
pub(super) struct Cached {
    form: Form,
    /// Each read sets this mark. An eviction of unread forms clears it, and spares the form once.
    was_read: bool,
    value: Value,
}

enum Value {
    Owned(Decoded),
    /// Evicted, and kept alive only by the callers that hold it.
    Evicted(Weak<dyn Any + Send + Sync>),
}

impl Value {
    /// Whether the value was evicted, and no caller holds it any more.
    fn is_released(&self) -> bool {
        matches!(self, Value::Evicted(value) if value.strong_count() == 0)
    }
}

impl Entry {
    /// The decoded object, if it is cached.
    pub fn decoded(&self) -> Option<Decoded> {
        self.cached(Form::Decoded)
    }

    /// Caches the decoded object.
    pub fn set_decoded(self: &Arc<Self>, object: Decoded) {
        self.cache_decoded(Form::Decoded, object, self.decoded_size());
    }

    /// Returns the object's outline: the copy that `reduce` makes, with the status and little else.
    /// All callers must pass the same `reduce` for one kind.
    pub fn outline<K: Kind>(self: &Arc<Self>, reduce: fn(&K) -> K) -> Result<Arc<K>, Undecodable> {
        if let Some(cached) = self.cached(Form::Outline)
            && let Ok(outline) = cached.downcast::<K>()
        {
            return Ok(outline);
        }
        let outline = Arc::new(reduce(&*self.decode::<K>()?));
        let status_size = splice::find(&self.json, &["status"]).map_or(0, decoded_size);
        let cost = size_of::<K>() + OUTLINE_METADATA + meta_size(&self.meta) + status_size;
        self.cache_decoded(Form::Outline, outline.clone(), cost);
        Ok(outline)
    }

    fn cache_decoded(self: &Arc<Self>, form: Form, object: Decoded, size: usize) {
        let max = MAX_DECODED.min(memory::DECODED_OBJECTS.bytes());
        let evicted = DECODED
            .lock()
            .add_decoded(self, form, object, size + OVERHEAD, max);
        // The evicted values are freed only now, outside the lock.
        drop(evicted);
    }

    /// The object's bytes in a serialization, if they are cached.
    pub fn serialized(&self, serialization: Serialization) -> Option<Bytes> {
        let value = self.cached(Form::Serialized(serialization))?;
        value.downcast_ref::<Bytes>().cloned()
    }

    /// Caches a copy of `bytes`, unless that would exceed the budget.
    pub fn set_serialized(self: &Arc<Self>, serialization: Serialization, bytes: &[u8]) {
        let max = MAX_SERIALIZED.min(memory::ENCODED_OBJECTS.bytes());
        SERIALIZED
            .lock()
            .add_serialized(self, serialization, bytes, max);
    }

    fn cached(&self, form: Form) -> Option<Arc<dyn Any + Send + Sync>> {
        let mut forms = self.forms.lock();
        let cached = forms.iter_mut().find(|cached| cached.form == form)?;
        cached.was_read = true;
        match &cached.value {
            Value::Owned(value) => Some(value.clone()),
            Value::Evicted(value) => value.upgrade(),
        }
    }
}

/// The bytes of derived forms on this server.
#[derive(Clone, Copy, Debug)]
pub struct CacheUsage {
    /// Decoded objects and outlines, in the cache or still held after their eviction.
    pub decoded: usize,
    pub serialized: usize,
}

pub fn cache_usage() -> CacheUsage {
    CacheUsage {
        decoded: DECODED.lock().live_bytes(),
        serialized: serialized_bytes(),
    }
}

pub(crate) fn serialized_bytes() -> usize {
    SERIALIZED.lock().bytes
}

/// Evicts unread forms when that is due. Call it each second, with the seconds since the start.
pub(crate) fn sweep(seconds: u64) {
    for (cache, every) in [
        (&*DECODED, SWEEP_DECODED_SECONDS),
        (&*SERIALIZED, SWEEP_SERIALIZED_SECONDS),
    ] {
        if seconds.is_multiple_of(every) && cache.lock().bytes > IDLE_BYTES {
            caravel_host::blocking(|| {
                let evicted = cache.lock().sweep();
                drop(evicted);
            });
        }
    }
    if !DECODED.lock().still_held.is_empty() {
        caravel_host::blocking(|| DECODED.lock().forget_released());
    }
}

/// The entries that hold a form, oldest first. The methods return the forms that they evict, so
/// that the caller can free them outside the lock.
#[derive(Default)]
struct Cache {
    queue: VecDeque<Queued>,
    bytes: usize,
    /// The bytes by which the budget has grown beyond [`MIN_DECODED`].
    grown: usize,
    /// The evicted forms that a caller still held at their eviction.
    still_held: Vec<StillHeld>,
    /// When `still_held` grows beyond this length, the forms that are no longer held are removed.
    cleanup_threshold: usize,
}

struct Queued {
    owner: Weak<Entry>,
    form: Form,
    /// The estimated bytes of the form.
    cost: usize,
}

struct StillHeld {
    owner: Weak<Entry>,
    value: Weak<dyn Any + Send + Sync>,
    cost: usize,
}

/// The forms that an eviction may remove.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Evict {
    /// Only those without the mark `Cached::was_read`.
    Unread,
    Any,
}

impl Cache {
    /// Caches a decoded object or an outline, and then evicts forms until the budget is met. `max`
    /// is the size to which the budget may grow.
    fn add_decoded(
        &mut self,
        entry: &Arc<Entry>,
        form: Form,
        object: Decoded,
        cost: usize,
        max: usize,
    ) -> Vec<Cached> {
        let is_new = self.add(entry, form, object, cost);
        if is_new && cost <= max {
            // Grow the budget for an object only when it is decoded a second time. Grow it for an
            // outline at once, because building the outline again would decode the whole object.
            let should_grow = match form {
                Form::Outline => true,
                _ => entry.was_decoded.swap(true, Relaxed),
            };
            if should_grow {
                self.grown = max.min(self.grown + cost);
            }
        }
        let limit = max.min(MIN_DECODED + self.grown);
        if is_new && cost > limit {
            // The new form exceeds the whole budget. Move it from the back to the front, so that it
            // is evicted first. Otherwise all other forms would be evicted before it.
            self.queue.rotate_right(1);
            return self.evict(limit, Evict::Any);
        }
        // Evict unread forms first, and forms that were read only if that frees too little.
        let mut evicted = self.evict(limit, Evict::Unread);
        evicted.append(&mut self.evict(limit, Evict::Any));
        evicted
    }

    /// Caches `bytes` if they fit. A full cache evicts nothing to make room. Otherwise, repeated
    /// LIST requests that are larger than the cache would evict each item before its next use.
    fn add_serialized(
        &mut self,
        entry: &Arc<Entry>,
        serialization: Serialization,
        bytes: &[u8],
        max: usize,
    ) {
        let cost = bytes.len() + OVERHEAD;
        if self.bytes + cost <= max {
            // `track` counts the copy in the store's memory usage until its last reference is gone.
            let copy = Held::track(Bytes::copy_from_slice(bytes));
            self.add(entry, Form::Serialized(serialization), Arc::new(copy), cost);
        }
    }

    /// Stores a form in its entry. Returns false if it replaced a form that the cache already
    /// counts.
    fn add(
        &mut self,
        entry: &Arc<Entry>,
        form: Form,
        value: Arc<dyn Any + Send + Sync>,
        cost: usize,
    ) -> bool {
        let mut forms = entry.forms.lock();
        let cached = Cached {
            form,
            was_read: true,
            value: Value::Owned(value),
        };
        if let Some(known) = forms.iter_mut().find(|known| known.form == form) {
            // An owned form is already in the queue. An evicted form must be queued again.
            let replaced = std::mem::replace(known, cached);
            if matches!(replaced.value, Value::Owned(_)) {
                return false;
            }
        } else {
            forms.reserve_exact(1);
            forms.push(cached);
        }
        let owner = Arc::downgrade(entry);
        self.queue.push_back(Queued { owner, form, cost });
        self.bytes += cost;
        true
    }

    /// The bytes of the cached forms, and of evicted ones that a caller still holds.
    fn live_bytes(&self) -> usize {
        let alive = self
            .still_held
            .iter()
            .filter(|held| held.value.strong_count() > 0);
        self.bytes + alive.map(|held| held.cost).sum::<usize>()
    }

    /// Drops the weak references to evicted forms that no caller holds any more. A weak reference
    /// keeps the allocation of its `Arc` alive, which is a few KiB for a decoded object.
    fn forget_released(&mut self) {
        let is_released = |held: &mut StillHeld| held.value.strong_count() == 0;
        let released = self.still_held.extract_if(.., is_released);
        for entry in released.filter_map(|held| held.owner.upgrade()) {
            let mut forms = entry.forms.lock();
            forms.retain(|cached| !cached.value.is_released());
            forms.shrink_to_fit();
        }
        self.cleanup_threshold = MIN_CLEANUP_THRESHOLD.max(2 * self.still_held.len());
        self.still_held.shrink_to(self.cleanup_threshold);
    }

    /// Evicts the forms without the mark `was_read`, down to `IDLE_BYTES`. The budget then shrinks
    /// to the bytes that are left, but not below `MIN_DECODED`.
    fn sweep(&mut self) -> Vec<Cached> {
        let evicted = self.evict(IDLE_BYTES, Evict::Unread);
        self.grown = self.bytes.saturating_sub(MIN_DECODED);
        self.queue.shrink_to(2 * self.queue.len());
        evicted
    }

    /// Evicts the oldest forms until at most `limit` bytes are cached, and visits each form at most
    /// once.
    fn evict(&mut self, limit: usize, which: Evict) -> Vec<Cached> {
        let mut evicted = Vec::new();
        for _ in 0..self.queue.len() {
            if self.bytes <= limit {
                break;
            }
            let Some(queued) = self.queue.pop_front() else {
                break;
            };
            let cost = queued.cost;
            // If the entry was dropped, so was its form. Only the cost must still be subtracted.
            if let Some(entry) = queued.owner.upgrade() {
                let mut forms = entry.forms.lock();
                if let Some(position) = forms.iter().position(|cached| cached.form == queued.form) {
                    if which == Evict::Unread && forms[position].was_read {
                        // Give the form a second chance.
                        forms[position].was_read = false;
                        self.queue.push_back(queued);
                        continue;
                    }
                    evicted.push(self.take_form(&mut forms, position, queued));
                }
            }
            self.bytes -= cost;
        }
        if self.still_held.len() > self.cleanup_threshold {
            self.forget_released();
        }
        evicted
    }

    /// Takes the form at `position` out of an entry's `forms`. If it is a decoded object or an
    /// outline that a caller still holds, a weak reference stays in its place.
    fn take_form(&mut self, forms: &mut Vec<Cached>, position: usize, queued: Queued) -> Cached {
        let Queued { owner, form, cost } = queued;
        let is_decoded = matches!(form, Form::Decoded | Form::Outline);
        let value = match &forms[position].value {
            Value::Owned(value) if is_decoded && Arc::strong_count(value) > 1 => {
                Arc::downgrade(value)
            }
            _ => {
                let taken = forms.swap_remove(position);
                forms.shrink_to_fit();
                return taken;
            }
        };
        let placeholder = Cached {
            form,
            was_read: false,
            value: Value::Evicted(value.clone()),
        };
        self.still_held.push(StillHeld { owner, value, cost });
        std::mem::replace(&mut forms[position], placeholder)
    }
}

#[cfg(test)]
mod tests {
    use caravel_api::{Encoded, Key, Revision};

    use super::*;

    const MIB: usize = 1 << 20;

    fn entries(count: usize) -> Vec<Arc<Entry>> {
        let object = Encoded::new(r#"{"metadata":{}}"#).unwrap();
        let entry = |_| Arc::new(Entry::new(Key::default(), Revision(1), &object));
        (0..count).map(entry).collect()
    }

    /// Reads each entry's decoded object, and caches it with a cost of 1 MiB on a miss. Returns
    /// the number of misses.
    fn scan(cache: &mut Cache, entries: &[Arc<Entry>]) -> usize {
        let mut misses = 0;
        for entry in entries.iter().filter(|entry| entry.decoded().is_none()) {
            cache.add_decoded(entry, Form::Decoded, Arc::new(()), MIB, MAX_DECODED);
            misses += 1;
        }
        misses
    }

    #[test]
    fn an_object_evicted_from_the_cache_is_still_shared_and_counted_while_referenced() {
        let cache = &mut Cache::default();
        let entries = entries(20);
        let held: [Decoded; 2] = [Arc::new(()), Arc::new(())];
        cache.add_decoded(
            &entries[0],
            Form::Decoded,
            held[0].clone(),
            MIB,
            MAX_DECODED,
        );
        // These 18 MiB push the first held object out of the cache.
        scan(cache, &entries[2..]);
        // An object that is larger than the cache evicts no other object.
        cache.add_decoded(
            &entries[1],
            Form::Decoded,
            held[1].clone(),
            30 * MIB,
            MAX_DECODED,
        );
        cache.forget_released();
        // Both held objects, of 1 and 30 MiB, are evicted. They still count, and are still found.
        assert_eq!(
            (cache.bytes, cache.live_bytes()),
            (MIN_DECODED, MIN_DECODED + 31 * MIB)
        );
        for (entry, object) in entries.iter().zip(held) {
            assert!(Arc::ptr_eq(&entry.decoded().unwrap(), &object));
        }
        // The loop has dropped both objects, so no trace of them may remain.
        assert_eq!(cache.live_bytes(), MIN_DECODED);
        cache.forget_released();
        assert!(
            entries[..2]
                .iter()
                .all(|entry| entry.forms.lock().is_empty())
        );
    }

    #[test]
    fn the_typed_cache_grows_for_objects_that_are_read_again_and_shrinks_when_idle() {
        let cache = &mut Cache::default();
        let entries = entries(100);
        // Objects that are decoded only once do not grow the budget.
        scan(cache, &entries);
        assert_eq!(cache.bytes, MIN_DECODED);
        // Thirty objects are decoded again. They then all fit, and survive sweeps while being read.
        scan(cache, &entries[..30]);
        for _ in 0..3 {
            cache.sweep();
            assert_eq!(scan(cache, &entries[..30]), 0);
        }
        assert_eq!(cache.bytes, 30 * MIB);
        // The growth stops at the maximum.
        scan(cache, &entries);
        assert_eq!(cache.bytes, MAX_DECODED);
        // The first sweep clears the marks of the forms that were read, and the second evicts them.
        cache.sweep();
        cache.sweep();
        let kept = entries.iter().filter_map(|entry| entry.decoded());
        assert_eq!(kept.count() * MIB, IDLE_BYTES);
    }

    #[test]
    fn serialized_objects_stay_within_their_budget_and_expire() {
        let cache = &mut Cache::default();
        let entries = entries(10);
        for entry in &entries {
            cache.add_serialized(
                entry,
                Serialization::Protobuf,
                &vec![0; MIB - OVERHEAD],
                6 * MIB,
            );
        }
        let kept = |serialization| {
            entries
                .iter()
                .filter_map(|entry| entry.serialized(serialization))
                .count()
        };
        // Each form costs exactly 1 MiB, so six of the ten fit in the budget.
        assert_eq!(kept(Serialization::Protobuf), 6);
        assert_eq!(kept(Serialization::Json), 0);
        // The first sweep clears the marks of the forms that were read, and the second evicts them.
        cache.sweep();
        cache.sweep();
        assert_eq!(kept(Serialization::Protobuf) * MIB, IDLE_BYTES);
    }
}
