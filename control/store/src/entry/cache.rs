//! Caches the forms that are derived from an entry's JSON, within budgets for the whole process (ADR 86).
//!
//! A form lives in its entry, so a hit takes no shared lock. The caches only list who holds one. They shrink when they are not used.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use caravel_host::{PerHost, memory};
use parking_lot::Mutex;

use super::{Entry, Held};

/// Typed objects, in estimated bytes. The cache grows from the least only by objects that are needed again after their eviction.
const MIN_DECODED: usize = 8 << 20;
const MAX_DECODED: usize = 64 << 20;
const MAX_ENCODED: usize = 512 << 20;
/// Unused forms are evicted down to this many bytes.
const IDLE_BYTES: usize = 2 << 20;
/// Seconds between two evictions of unused forms.
const SWEEP_DECODED: u64 = 10;
const SWEEP_ENCODED: u64 = 60;
/// The bookkeeping of one form.
const OVERHEAD: usize = 256;

/// A typed object takes about this many times its JSON (a pod nine to ten times, by a heap profile).
const DECODED_FACTOR: usize = 10;
/// A struct in a list holds all its fields inline, however short its JSON is: 4 KiB for a volume, and less for most.
const DECODED_ITEM: usize = 2 << 10;
/// The API refuses objects whose lists take more.
const MAX_DECODED_ITEMS: usize = 32 << 20;

static DECODED: PerHost<Mutex<Cache>> = PerHost::new(Mutex::default);
static ENCODED: PerHost<Mutex<Cache>> = PerHost::new(Mutex::default);

/// An object as [`Entry::decode`] returns it: with its resource version, and without `managedFields`.
pub type Decoded = Arc<dyn Any + Send + Sync>;

/// A response to a request for an object in its storage version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serialization {
    Protobuf,
    /// JSON that differs from the stored bytes.
    Json,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Decoded,
    Encoded(Serialization),
}

/// One form of an entry.
pub(super) struct Cached {
    form: Form,
    is_used: bool,
    value: Arc<dyn Any + Send + Sync>,
}

impl Entry {
    /// The typed object, if it is cached.
    pub fn decoded(&self) -> Option<Decoded> {
        self.cached(Form::Decoded)
    }

    /// Caches the typed object.
    pub fn set_decoded(self: &Arc<Self>, object: Decoded) {
        let cost = decoded_size(&self.json);
        let max = MAX_DECODED.min(memory::DECODED_OBJECTS.bytes());
        let evicted = DECODED.lock().add_decoded(self, object, cost, max);
        drop(evicted);
    }

    /// The object's bytes in a serialization, if they are cached.
    pub fn serialized(&self, serialization: Serialization) -> Option<Bytes> {
        let value = self.cached(Form::Encoded(serialization))?;
        value.downcast_ref::<Bytes>().cloned()
    }

    /// Caches a copy of `bytes`, unless the budget is spent.
    pub fn set_serialized(self: &Arc<Self>, serialization: Serialization, bytes: &[u8]) {
        let max = MAX_ENCODED.min(memory::ENCODED_OBJECTS.bytes());
        ENCODED.lock().add_encoded(self, serialization, bytes, max);
    }

    fn cached(&self, form: Form) -> Option<Arc<dyn Any + Send + Sync>> {
        let mut forms = self.forms.lock();
        let cached = forms.iter_mut().find(|cached| cached.form == form)?;
        cached.is_used = true;
        Some(cached.value.clone())
    }
}

/// Estimates the memory of the typed form of compact JSON.
fn decoded_size(json: &[u8]) -> usize {
    let items = memchr::memmem::find_iter(json, b"},{").count();
    let of_lists = (items * DECODED_ITEM).min(MAX_DECODED_ITEMS);
    of_lists.max(json.len() * DECODED_FACTOR) + OVERHEAD
}

pub(crate) fn serialized_bytes() -> usize {
    ENCODED.lock().bytes
}

/// Evicts unused forms when that is due. Call it each second, with the seconds since the start.
pub(crate) fn sweep(seconds: u64) {
    for (cache, every) in [(&*DECODED, SWEEP_DECODED), (&*ENCODED, SWEEP_ENCODED)] {
        if seconds.is_multiple_of(every) && cache.lock().bytes > IDLE_BYTES {
            caravel_host::blocking(|| {
                let evicted = cache.lock().sweep();
                drop(evicted);
            });
        }
    }
}

/// The entries that hold a form, oldest first. Evicted forms are returned, so that they are freed outside the lock.
#[derive(Default)]
struct Cache {
    queue: VecDeque<(Weak<Entry>, Form, usize)>,
    bytes: usize,
    /// The room for typed objects beyond [`MIN_DECODED`].
    grown: usize,
}

impl Cache {
    fn add_decoded(
        &mut self,
        entry: &Arc<Entry>,
        object: Decoded,
        cost: usize,
        max: usize,
    ) -> Vec<Cached> {
        if self.add(entry, Form::Decoded, object, cost) && entry.was_decoded.swap(true, Relaxed) {
            self.grown = max.min(self.grown + cost);
        }
        let limit = max.min(MIN_DECODED + self.grown);
        let mut evicted = self.evict(limit, true);
        evicted.append(&mut self.evict(limit, false));
        evicted
    }

    /// A full cache evicts nothing: a list that is larger than the cache would evict each item before its next use.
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

    /// Returns whether the entry lacked this form.
    fn add(
        &mut self,
        entry: &Arc<Entry>,
        form: Form,
        value: Arc<dyn Any + Send + Sync>,
        cost: usize,
    ) -> bool {
        let mut forms = entry.forms.lock();
        if let Some(known) = forms.iter_mut().find(|known| known.form == form) {
            known.value = value;
            return false;
        }
        forms.reserve_exact(1);
        forms.push(Cached {
            form,
            is_used: true,
            value,
        });
        self.queue.push_back((Arc::downgrade(entry), form, cost));
        self.bytes += cost;
        true
    }

    fn sweep(&mut self) -> Vec<Cached> {
        let evicted = self.evict(IDLE_BYTES, true);
        self.grown = self.bytes.saturating_sub(MIN_DECODED);
        self.queue.shrink_to(2 * self.queue.len());
        evicted
    }

    /// Visits each form at most once, until `limit` is met. With `spares_used`, one that was used since the last visit stays.
    fn evict(&mut self, limit: usize, spares_used: bool) -> Vec<Cached> {
        let mut evicted = Vec::new();
        let mut visits = 0..self.queue.len();
        while self.bytes > limit
            && visits.next().is_some()
            && let Some((holder, form, cost)) = self.queue.pop_front()
        {
            if let Some(entry) = holder.upgrade() {
                let mut forms = entry.forms.lock();
                if let Some(place) = forms.iter().position(|cached| cached.form == form) {
                    if spares_used && std::mem::take(&mut forms[place].is_used) {
                        self.queue.push_back((holder, form, cost));
                        continue;
                    }
                    evicted.push(forms.swap_remove(place));
                    forms.shrink_to_fit();
                }
            }
            self.bytes -= cost;
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use caravel_api::{Encoded, Key, Revision};
    use k8s_openapi::api::core::v1::{Container, Volume};

    use super::*;

    const MIB: usize = 1 << 20;

    fn entries(count: usize) -> Vec<Arc<Entry>> {
        let object = Encoded::new(r#"{"metadata":{}}"#).unwrap();
        let entry = |_| Arc::new(Entry::new(Key::default(), Revision(1), &object));
        (0..count).map(entry).collect()
    }

    /// Reads typed objects of a MiB each, and returns the number of misses.
    fn scan(cache: &mut Cache, entries: &[Arc<Entry>]) -> usize {
        let mut misses = 0;
        for entry in entries.iter().filter(|entry| entry.decoded().is_none()) {
            cache.add_decoded(entry, Arc::new(()), MIB, MAX_DECODED);
            misses += 1;
        }
        misses
    }

    #[test]
    fn short_list_items_are_charged_by_their_decoded_size() {
        let json = format!("[{}]", [r#"{"name":"v"}"#; 5000].join(","));
        for item in [size_of::<Volume>(), size_of::<Container>()] {
            assert!(decoded_size(json.as_bytes()) > 5000 * item / 3, "{item}");
        }
    }

    #[test]
    fn the_typed_cache_follows_the_objects_that_are_read_again() {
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
