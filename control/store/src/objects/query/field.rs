//! Caches the values that field selectors test. Each value is computed once for each stored object,
//! and is shared by all lists and watches.
//!
//! A field selector only tests for equality, so a value is kept as a 64-bit hash. The hash
//! function's key is random for each process.

use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Arc, LazyLock};

use crate::objects::entry::{CachedField, Entry};

/// The most field values that one object caches. No kind has this many selectable fields, but each
/// update of a CRD gives the CRD's fields new IDs, so the cache would grow without a limit. The
/// oldest values are dropped.
const MAX_CACHED_FIELDS: usize = 16;

/// The hash by which a field's value is compared.
pub fn digest(value: &str) -> u64 {
    keyed_hash(value)
}

pub(crate) fn keyed_hash(value: impl Hash) -> u64 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEY.hash_one(value)
}

type Compute = dyn Fn(&Entry) -> Option<u64> + Send + Sync;

/// A selectable field whose value can be found only by decoding the object.
#[derive(Clone)]
pub struct Field {
    id: u64,
    compute: Arc<Compute>,
}

impl Field {
    /// Creates a field. `identity` is hashed into the ID under which values are cached, so the same
    /// `identity` must always be used with the same function. `compute` returns the value's
    /// [`digest`], or `None` if the object cannot be decoded.
    pub fn new(
        identity: impl Hash,
        compute: impl Fn(&Entry) -> Option<u64> + Send + Sync + 'static,
    ) -> Self {
        Field {
            id: keyed_hash(identity),
            compute: Arc::new(compute),
        }
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// The digest of this field in `entry`.
    pub fn of(&self, entry: &Entry) -> Option<u64> {
        let find = |cached: &[CachedField]| cached.iter().copied().find(|(id, _)| *id == self.id);
        if let Some((_, value)) = find(&entry.fields.lock()) {
            return value;
        }
        let value = (self.compute)(entry);
        let mut cached = entry.fields.lock();
        if find(&cached).is_none() {
            let older = cached.iter().copied().take(MAX_CACHED_FIELDS - 1);
            *cached = std::iter::once((self.id, value)).chain(older).collect();
        }
        value
    }

    /// Whether [`Field::of`] returns without decoding.
    pub fn is_cached(&self, entry: &Entry) -> bool {
        entry.fields.lock().iter().any(|(id, _)| *id == self.id)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use caravel_api::{Encoded, Key, Revision};

    use super::*;

    #[test]
    fn a_value_is_computed_once_for_all_selectors() {
        static COMPUTED: AtomicUsize = AtomicUsize::new(0);
        let object = Encoded::new(r#"{"metadata":{}}"#).unwrap();
        let entry = Entry::new(Key::from("/registry/core/pods/a/a"), Revision(1), &object);
        for path in ["a", "b"].repeat(50) {
            let field = Field::new(path, move |_| {
                COMPUTED.fetch_add(1, Ordering::Relaxed);
                Some(digest(path))
            });
            assert_eq!(field.of(&entry), Some(digest(path)));
        }
        assert_eq!(COMPUTED.load(Ordering::Relaxed), 2);
        for version in 0..100 {
            Field::new(version, |_| None).of(&entry);
        }
        assert_eq!(entry.fields.lock().len(), MAX_CACHED_FIELDS);
    }
}
