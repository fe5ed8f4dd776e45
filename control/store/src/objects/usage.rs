//! Estimates the memory of stored objects, in total and by namespace, for the datastore's quota
//! (ADR 73).
//!
//! The estimate is derived from the objects, and is not stored. Applying a log entry never depends
//! on the estimate, so servers of different releases may estimate differently.

use std::sync::Arc;

use caravel_api::{Encoded, Key, Meta};
use imbl::OrdMap;

use crate::objects::entry::{Entry, meta_size};

mod copies;

/// The fixed bytes of each object: its struct, its parsed metadata, and its nodes in the maps and
/// indexes.
const OVERHEAD: usize = 1024;
/// `OVERHEAD` already includes a UID of this length.
const UUID_LENGTH: usize = 36;
/// The bytes of a `deletionTimestamp` and its related fields. The quota never refuses a write that
/// sets these fields, so they are charged in advance.
const DELETION_MARK: usize = 256;
/// A full quota must not refuse a Lease's renewal or new holder. So every Lease is charged for at
/// least this much JSON, which leaves it room to grow.
const MIN_LEASE: usize = 2048;
/// The prefix of the keys of Leases.
pub const LEASES: &str = "/registry/coordination.k8s.io/leases/";

/// Returns the object's *footprint*: the estimated bytes that it is charged when it is stored at
/// `key`. It is the sum of the object's memory in the store, and of the copies of its fields that
/// other components keep, such as a pod's tolerations in the scheduler (`copies::size`).
pub fn footprint(key: &Key, object: &Encoded) -> u64 {
    // `slot` is the range of the resource version in the JSON.
    bytes_in_store(key, object.json.len() - object.slot.len(), &object.meta)
        + copies::size(key, &object.meta, &object.json)
}

impl Entry {
    /// The same as [`footprint`], for an object that is already stored.
    pub fn footprint(&self) -> u64 {
        bytes_in_store(&self.key, self.json.len() - self.slot().len(), &self.meta)
            + copies::size(&self.key, &self.meta, &self.json)
    }
}

/// Estimates the memory of an object's JSON, key and parsed metadata. `json_bytes` excludes the
/// resource version, whose length the writer cannot control.
fn bytes_in_store(key: &Key, json_bytes: usize, meta: &Meta) -> u64 {
    let min_json = if key.starts_with(LEASES) {
        MIN_LEASE
    } else {
        0
    };
    let reserved_for_deletion = if meta.is_terminating() {
        0
    } else {
        DELETION_MARK
    };
    let text = key_and_name_bytes(key, meta) + other_metadata_bytes(meta);
    (json_bytes.max(min_json) + OVERHEAD + reserved_for_deletion + meta_size(meta) + text) as u64
}

/// The bytes of the key, and of the parsed name, namespace and UID.
fn key_and_name_bytes(key: &Key, meta: &Meta) -> usize {
    // A key normally contains the name and the namespace, so charging the key a second time covers
    // their parsed copies. Only if they are longer than the key is their own length charged.
    let names = meta.name.len() + meta.namespace.len();
    key.len() + names.max(key.len()) + meta.uid.len().saturating_sub(UUID_LENGTH)
}

/// The bytes of the other strings in the parsed metadata. The labels and the node's name count
/// twice, because an index has another copy of them.
fn other_metadata_bytes(meta: &Meta) -> usize {
    let labels = meta
        .labels
        .iter()
        .map(|(key, value)| 2 * (key.len() + value.len()));
    let owners = meta.owners.iter().map(|owner| {
        owner.api_version.len() + owner.kind.len() + owner.name.len() + owner.uid.len()
    });
    let finalizers = meta.finalizers.iter().map(String::len);
    let node = meta.node.iter().map(|name| 2 * name.len());
    labels.chain(owners).chain(finalizers).chain(node).sum()
}

/// Sums of footprints. Cluster-scoped objects are in the namespace `""`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    total: u64,
    namespaces: OrdMap<Arc<str>, u64>,
}

impl Usage {
    pub fn total(&self) -> u64 {
        self.total
    }

    pub fn of(&self, namespace: &str) -> u64 {
        self.namespaces.get(namespace).copied().unwrap_or(0)
    }

    /// Returns the namespace with the largest sum. It scans all namespaces.
    pub fn largest(&self) -> Option<(&str, u64)> {
        let sums = self
            .namespaces
            .iter()
            .map(|(name, bytes)| (&**name, *bytes));
        sums.max_by_key(|(_, bytes)| *bytes)
    }

    pub(crate) fn add(&mut self, entry: &Entry) {
        self.adjust(&entry.meta.namespace, 0, entry.footprint());
    }

    pub(crate) fn remove(&mut self, entry: &Entry) {
        self.adjust(&entry.meta.namespace, entry.footprint(), 0);
    }

    pub(crate) fn replace(&mut self, old: &Entry, new: &Entry) {
        if old.meta.namespace == new.meta.namespace {
            self.adjust(&new.meta.namespace, old.footprint(), new.footprint());
        } else {
            self.remove(old);
            self.add(new);
        }
    }

    /// Updates the sums after an object's footprint has changed from `old` to `new`.
    fn adjust(&mut self, namespace: &str, old: u64, new: u64) {
        if old == new {
            return;
        }
        self.total = self.total + new - old;
        match self.namespaces.get_mut(namespace) {
            Some(sum) if *sum + new > old => *sum = *sum + new - old,
            // The sum has dropped to zero.
            Some(_) => {
                self.namespaces.remove(namespace);
            }
            None => {
                self.namespaces.insert(namespace.into(), new);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::state::State;
    use crate::objects::txn::{Change, Expect, Txn};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use serde_json::json;

    #[test]
    fn the_sums_are_those_of_the_stored_objects() {
        let mut random = StdRng::seed_from_u64(1);
        let mut state = State::default();
        for _ in 0..500 {
            let key = Key::from(format!("/registry/core/pods/{}", random.random_range(0..4)));
            let namespace = ["", "a", "b"][random.random_range(0..3)];
            let text = "x".repeat(random.random_range(0..3));
            let json = json!({"metadata": {"namespace": namespace, "labels": {"a": text}}});
            let object = Encoded::new(json.to_string()).unwrap();
            let expect = Expect::Any;
            let change = if random.random_bool(0.4) {
                Change::Delete { key, expect }
            } else {
                Change::Put {
                    key,
                    expect,
                    object,
                }
            };
            state
                .apply(&Txn::new().with(change), &mut Vec::new())
                .unwrap();
            let mut expected = Usage::default();
            for entry in state.entries_after(None) {
                let bytes = footprint(&entry.key, &entry.encoded());
                expected.total += bytes;
                *expected
                    .namespaces
                    .entry(entry.meta.namespace.as_str().into())
                    .or_default() += bytes;
            }
            assert_eq!(*state.usage(), expected);
        }
    }

    #[test]
    fn text_is_charged_for_each_copy_in_memory() {
        let text = "x".repeat(100_000);
        // Each case has an object with the long text in one field, and how many times the text is
        // charged.
        for (json, copies) in [
            (json!({"metadata": {"resourceVersion": text}}), 0),
            (json!({"metadata": {}, "data": text}), 1),
            (
                json!({"metadata": {"ownerReferences": [{"name": text}]}}),
                2,
            ),
            (json!({"metadata": {"finalizers": [text]}}), 2),
            (json!({"metadata": {"name": text}}), 2),
            (json!({"metadata": {"uid": text}}), 2),
            (json!({"metadata": {"labels": {"a": text}}}), 3),
            (json!({"metadata": {}, "spec": {"nodeName": text}}), 3),
        ] {
            let bytes = footprint(&Key::from(LEASES), &Encoded::new(json.to_string()).unwrap());
            assert_eq!(bytes / 100_000, copies);
        }
        let named = Encoded::new(json!({"metadata": {"name": text}}).to_string()).unwrap();
        assert_eq!(footprint(&Key::from(text), &named) / 100_000, 3);
    }
}
