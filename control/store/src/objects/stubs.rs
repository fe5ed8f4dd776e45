//! Replaces objects with *stubs*, which are small placeholders. Stubs are used to read the data of
//! a stopped server or a restored datastore, whose objects may not all fit into memory.
//!
//! A stub has its object's key and revision, so the preconditions of transactions have the same
//! results when the log is replayed. Stubs are never served or written.

use std::sync::Arc;

use bytes::Bytes;
use caravel_api::{Encoded, Key, KeyRange, Meta};

use crate::objects::entry::Entry;

/// The key ranges whose objects are replaced with stubs.
#[derive(Debug)]
pub struct Stubs {
    ranges: Vec<KeyRange>,
    /// The metadata that all stubs share. A stub is recognized by this pointer.
    meta: Arc<Meta>,
}

impl Stubs {
    pub(crate) fn new(ranges: Vec<KeyRange>) -> Self {
        Self {
            ranges,
            meta: Arc::default(),
        }
    }

    pub(crate) fn covers(&self, key: &Key) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }

    /// Returns a stub if `entry` is in one of the ranges, and otherwise `entry` itself. In place of
    /// JSON, the stub holds the object's *footprint*: the bytes that the object counts towards the
    /// datastore's quota.
    pub(crate) fn replace(&self, entry: Arc<Entry>) -> Arc<Entry> {
        if !self.covers(&entry.key) || Arc::ptr_eq(&entry.meta, &self.meta) {
            return entry;
        }
        let json = Bytes::copy_from_slice(&entry.footprint().to_be_bytes());
        let stub = Encoded {
            // `slot` is the position of the `resourceVersion` in the JSON. A stub has none.
            slot: json.len()..json.len(),
            json,
            meta: self.meta.clone(),
        };
        Arc::new(Entry::stamped(entry.key.clone(), entry.revision, stub))
    }

    /// The footprint that a stub's object had when it was last written in full. Updates that were
    /// logged as deltas do not change it.
    pub(crate) fn footprint(stub: &Entry) -> u64 {
        stub.json
            .first_chunk()
            .copied()
            .map_or(0, u64::from_be_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::state::State;
    use crate::objects::txn::{Change, Expect, Txn};
    use caravel_api::Revision;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn transactions_have_the_same_outcomes_with_stubs() {
        let mut random = StdRng::seed_from_u64(1);
        let keys = ["stub", "kept"].map(|name| Key::from(format!("/registry/core/pods/a/{name}")));
        let [stub_key, kept_key] = &keys;
        let mut full = State::default();
        let mut stubbed = State::default();
        stubbed.set_stubs(Some(Arc::new(Stubs::new(vec![KeyRange::one(stub_key)]))));
        let mut splices = 0;
        for round in 0..300 {
            let changes = keys.clone().map(|key| {
                let json = format!(r#"{{"metadata":{{}},"a":"{round:03}","b":"{:500}"}}"#, "");
                let object = Encoded::new(json).unwrap();
                let expect = full
                    .get(&key)
                    .map_or(Expect::Absent, |old| Expect::At(old.revision));
                match random.random_range(0..6) {
                    0 => Change::Delete { key, expect },
                    1 => Change::Check {
                        key,
                        expect: Expect::At(Revision(1)),
                    },
                    _ => Change::Put {
                        key,
                        expect,
                        object,
                    },
                }
            });
            // Turn updates into deltas (`Change::Splice`) where those are much smaller.
            let txn = full.splice(Txn::new().with_all(changes));
            splices += usize::from(matches!(txn.changes[0], Change::Splice { .. }));
            assert_eq!(
                stubbed.apply(&txn, &mut Vec::new()),
                full.apply(&txn, &mut Vec::new())
            );
            assert_eq!(
                stubbed.get(stub_key).map(|stub| Stubs::footprint(stub)),
                full.get(stub_key).map(|entry| entry.footprint())
            );
            let kept = |state: &State| state.get(kept_key).map(|entry| entry.json.clone());
            assert_eq!(kept(&stubbed), kept(&full));
        }
        assert!(splices > 50);
    }
}
