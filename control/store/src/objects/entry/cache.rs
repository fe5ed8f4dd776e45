//! Caches the *forms* that are derived from the JSON of an entry (a stored object), within budgets
//! for the whole process (ADR 86).
//!
//! There are three kinds of form: the typed object, an *outline* (a reduced copy of the typed
//! object, with the status and little else), and the bytes in a response format such as protobuf.
//! The cache `DECODED` is for the first two, and `ENCODED` is for the third.
//!
//! A form is stored in its entry, so a cache hit takes no global lock. A [`Cache`] only lists the
//! entries that hold a form, and evicts the forms that are not read. If a caller still holds an
//! evicted form, the entry keeps a weak reference to it. Other readers then share that copy, and it
//! still counts in the metrics, so memory never holds two decoded copies of one entry.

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

/// The budget for typed objects, in estimated bytes. The budget starts at the minimum, and grows by
/// the size of each object that is needed again after its eviction.
const MIN_DECODED: usize = 8 << 20;
const MAX_DECODED: usize = 64 << 20;
const MAX_ENCODED: usize = 512 << 20;
/// Unused forms are evicted down to this many bytes.
const IDLE_BYTES: usize = 2 << 20;
/// Seconds between two evictions of unused forms.
const SWEEP_DECODED_SECONDS: u64 = 10;
const SWEEP_ENCODED_SECONDS: u64 = 60;
/// The estimated bytes of bookkeeping for one form.
const OVERHEAD: usize = 256;
/// The list of evicted forms that are still in use is cleaned every second. The list is also
/// cleaned whenever its length has doubled, provided that it is longer than `MIN_CLEANED`.
const MIN_CLEANED: usize = 1024;

/// The estimated bytes of an outline's metadata, without its labels, owners and finalizers.
const OUTLINE_METADATA: usize = 2 << 10;

static DECODED: PerHost<Mutex<Cache>> = PerHost::new(Mutex::default);
static ENCODED: PerHost<Mutex<Cache>> = PerHost::new(Mutex::default);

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
    Encoded(Serialization),
}

/// One form of an entry.
pub(super) struct Cached {
    form: Form,
    /// Whether the form was read since an eviction last visited it.
    is_used: bool,
    value: Value,
}

enum Value {
    Owned(Decoded),
    /// Evicted, and kept alive only by its users.
    Evicted(Weak<dyn Any + Send + Sync>),
}

impl Entry {
    /// The typed object, if it is cached.
    pub fn decoded(&self) -> Option<Decoded> {
        self.cached(Form::Decoded)
    }

    /// Caches the typed object.
    pub fn set_decoded(self: &Arc<Self>, object: Decoded) {
        self.set_typed(Form::Decoded, object, self.decoded_size());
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
        let status = splice::find(&self.json, &["status"]).map_or(0, decoded_size);
        let cost = size_of::<K>() + OUTLINE_METADATA + meta_size(&self.meta) + status;
        self.set_typed(Form::Outline, outline.clone(), cost);
        Ok(outline)
    }

    fn set_typed(self: &Arc<Self>, form: Form, object: Decoded, size: usize) {
        let max = MAX_DECODED.min(memory::DECODED_OBJECTS.bytes());
        let evicted = DECODED
            .lock()
            .add_decoded(self, form, object, size + OVERHEAD, max);
        drop(evicted);
    }

    /// The object's bytes in a serialization, if they are cached.
    pub fn serialized(&self, serialization: Serialization) -> Option<Bytes> {
        let value = self.cached(Form::Encoded(serialization))?;
        value.downcast_ref::<Bytes>().cloned()
    }

    /// Caches a copy of `bytes`, unless that would exceed the budget.
    pub fn set_serialized(self: &Arc<Self>, serialization: Serialization, bytes: &[u8]) {
        let max = MAX_ENCODED.min(memory::ENCODED_OBJECTS.bytes());
        ENCODED.lock().add_encoded(self, serialization, bytes, max);
    }

    fn cached(&self, form: Form) -> Option<Arc<dyn Any + Send + Sync>> {
        let mut forms = self.forms.lock();
        let cached = forms.iter_mut().find(|cached| cached.form == form)?;
        cached.is_used = true;
        match &cached.value {
            Value::Owned(value) => Some(value.clone()),
            Value::Evicted(value) => value.upgrade(),
        }
    }
}

/// The bytes of derived forms on this server.
#[derive(Clone, Copy, Debug)]
pub struct CacheUsage {
    /// Typed objects and outlines, in the cache or still in use after their eviction.
    pub decoded: usize,
    pub serialized: usize,
}

pub fn cache_usage() -> CacheUsage {
    CacheUsage {
        decoded: DECODED.lock().alive(),
        serialized: serialized_bytes(),
    }
}

pub(crate) fn serialized_bytes() -> usize {
    ENCODED.lock().bytes
}

/// Evicts unused forms when that is due. Call it each second, with the seconds since the start.
pub(crate) fn sweep(seconds: u64) {
    for (cache, every) in [
        (&*DECODED, SWEEP_DECODED_SECONDS),
        (&*ENCODED, SWEEP_ENCODED_SECONDS),
    ] {
        if seconds.is_multiple_of(every) && cache.lock().bytes > IDLE_BYTES {
            caravel_host::blocking(|| {
                let evicted = cache.lock().sweep();
                drop(evicted);
            });
        }
    }
    if !DECODED.lock().in_use.is_empty() {
        caravel_host::blocking(|| DECODED.lock().forget_released());
    }
}

/// The entries that hold a form, oldest first. The methods return the forms that they evict, so
/// that the caller can free them outside the lock.
#[derive(Default)]
struct Cache {
    /// Each form with its entry and its cost in bytes.
    queue: VecDeque<(Weak<Entry>, Form, usize)>,
    bytes: usize,
    /// The bytes by which the budget for typed objects has grown beyond [`MIN_DECODED`].
    grown: usize,
    /// Forms that were in use when they were evicted.
    in_use: Vec<InUse>,
    /// The length of `in_use` at which it is cleaned without waiting for the next second.
    clean_at: usize,
}

struct InUse {
    owner: Weak<Entry>,
    value: Weak<dyn Any + Send + Sync>,
    cost: usize,
}

impl Cache {
    fn add_decoded(
        &mut self,
        entry: &Arc<Entry>,
        form: Form,
        object: Decoded,
        cost: usize,
        max: usize,
    ) -> Vec<Cached> {
        let is_new = self.add(entry, form, object, cost);
        // The budget grows for an object that is decoded a second time. For an outline, the budget
        // grows the first time, because a cached outline saves decoding the whole object.
        if is_new && cost <= max && (form == Form::Outline || entry.was_decoded.swap(true, Relaxed))
        {
            self.grown = max.min(self.grown + cost);
        }
        let limit = max.min(MIN_DECODED + self.grown);
        if is_new && cost > limit {
            // Move a form that exceeds the whole budget to the front, so that it is evicted first.
            // Otherwise all other forms would be evicted before it.
            self.queue.rotate_right(1);
            return self.evict(limit, false);
        }
        // First evict only the forms that were not read recently, and then any form if needed.
        let mut evicted = self.evict(limit, true);
        evicted.append(&mut self.evict(limit, false));
        evicted
    }

    /// Caches `bytes` if they fit. A full cache evicts nothing to make room. Otherwise, repeated
    /// LIST requests that are larger than the cache would evict each item before its next use.
    fn add_encoded(
        &mut self,
        entry: &Arc<Entry>,
        serialization: Serialization,
        bytes: &[u8],
        max: usize,
    ) {
        let cost = bytes.len() + OVERHEAD;
        if self.bytes + cost <= max {
            let bytes = Held::bytes(Bytes::copy_from_slice(bytes));
            self.add(entry, Form::Encoded(serialization), Arc::new(bytes), cost);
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
            is_used: true,
            value: Value::Owned(value),
        };
        if let Some(known) = forms.iter_mut().find(|known| known.form == form) {
            if let Value::Owned(_) = std::mem::replace(known, cached).value {
                return false;
            }
        } else {
            forms.reserve_exact(1);
            forms.push(cached);
        }
        self.queue.push_back((Arc::downgrade(entry), form, cost));
        self.bytes += cost;
        true
    }

    /// The bytes of the cached forms, and of evicted ones that are still in use.
    fn alive(&self) -> usize {
        let in_use = self
            .in_use
            .iter()
            .filter(|form| form.value.strong_count() > 0);
        self.bytes + in_use.map(|form| form.cost).sum::<usize>()
    }

    /// Drops the weak references to evicted forms that are no longer in use. A weak reference keeps
    /// the allocation of its `Arc` alive, which is a few KiB for a typed object.
    fn forget_released(&mut self) {
        let is_released = |form: &mut InUse| form.value.strong_count() == 0;
        let released = self.in_use.extract_if(.., is_released);
        for entry in released.filter_map(|form| form.owner.upgrade()) {
            let mut forms = entry.forms.lock();
            forms.retain(|cached| !matches!(&cached.value, Value::Evicted(value) if value.strong_count() == 0));
            forms.shrink_to_fit();
        }
        self.clean_at = MIN_CLEANED.max(2 * self.in_use.len());
        self.in_use.shrink_to(self.clean_at);
    }

    fn sweep(&mut self) -> Vec<Cached> {
        let evicted = self.evict(IDLE_BYTES, true);
        self.grown = self.bytes.saturating_sub(MIN_DECODED);
        self.queue.shrink_to(2 * self.queue.len());
        evicted
    }

    /// Evicts the oldest forms until at most `limit` bytes are cached, and visits each form at most
    /// once. With `keep_recently_read`, a form that was read since the last visit is kept.
    fn evict(&mut self, limit: usize, keep_recently_read: bool) -> Vec<Cached> {
        let mut evicted = Vec::new();
        let mut visits = 0..self.queue.len();
        while self.bytes > limit
            && visits.next().is_some()
            && let Some((owner, form, cost)) = self.queue.pop_front()
        {
            if let Some(entry) = owner.upgrade() {
                let mut forms = entry.forms.lock();
                if let Some(position) = forms.iter().position(|cached| cached.form == form) {
                    if keep_recently_read && std::mem::take(&mut forms[position].is_used) {
                        self.queue.push_back((owner, form, cost));
                        continue;
                    }
                    if let Value::Owned(value) = &forms[position].value
                        && !matches!(form, Form::Encoded(_))
                        && Arc::strong_count(value) > 1
                    {
                        let value = Arc::downgrade(value);
                        let shared = Cached {
                            form,
                            is_used: false,
                            value: Value::Evicted(value.clone()),
                        };
                        evicted.push(std::mem::replace(&mut forms[position], shared));
                        self.in_use.push(InUse { owner, value, cost });
                    } else {
                        evicted.push(forms.swap_remove(position));
                        forms.shrink_to_fit();
                    }
                }
            }
            self.bytes -= cost;
        }
        if self.in_use.len() > self.clean_at {
            self.forget_released();
        }
        evicted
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

    /// Reads each entry's typed object, and caches it with a cost of 1 MiB on a miss. Returns the
    /// number of misses.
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
        assert_eq!(
            (cache.bytes, cache.alive()),
            (MIN_DECODED, MIN_DECODED + 31 * MIB)
        );
        for (entry, object) in entries.iter().zip(held) {
            assert!(Arc::ptr_eq(&entry.decoded().unwrap(), &object));
        }
        assert_eq!(cache.alive(), MIN_DECODED);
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
        scan(cache, &entries);
        assert_eq!(cache.bytes, MIN_DECODED);
        scan(cache, &entries[..30]);
        for _ in 0..3 {
            cache.sweep();
            assert_eq!(scan(cache, &entries[..30]), 0);
        }
        assert_eq!(cache.bytes, 30 * MIB);
        scan(cache, &entries);
        assert_eq!(cache.bytes, MAX_DECODED);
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
            cache.add_encoded(
                entry,
                Serialization::Protobuf,
                &vec![0; MIB - OVERHEAD],
                6 * MIB,
            );
        }
        let kept = |form| {
            entries
                .iter()
                .filter_map(|entry| entry.serialized(form))
                .count()
        };
        assert_eq!(
            (kept(Serialization::Protobuf), kept(Serialization::Json)),
            (6, 0)
        );
        cache.sweep();
        cache.sweep();
        assert_eq!(kept(Serialization::Protobuf) * MIB, IDLE_BYTES);
    }
}
