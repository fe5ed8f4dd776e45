//! Reconstructs one resource type at a recent revision, by starting from the current objects and
//! undoing the changes in the type's watch history. That history is a ring buffer of events, which
//! the watch cache keeps.
//!
//! Every replica can do so as far back as its history reaches. So a continue token works on a
//! server that did not issue it, and a list at an exact revision needs no retained snapshot.
//! Upstream reads etcd's history instead.

use super::Store;
use crate::objects::snapshot::Snapshot;
use crate::objects::state::State;
use crate::watch::Gone;
use crate::watch::event::Event;
use caravel_api::Revision;
use std::collections::HashSet;
use std::sync::Arc;

impl Store {
    /// Makes the history keep the next changes of `kind`. Call it when a client has listed that
    /// kind, because the client may then start a watch or request further pages.
    pub fn record_list(&self, kind: &str) {
        self.inner.shared.watch_cache.record_list(kind);
    }

    /// Returns the objects under `kind` (`/registry/<group>/<resource>/`) at exactly `revision`,
    /// which this replica must already have reached. The cost is proportional to the kind's changes
    /// since then. Other kinds keep their current objects, so do not read them from the result.
    ///
    /// # Errors
    /// The watch history no longer reaches back to `revision`.
    pub fn past(&self, kind: &str, revision: Revision) -> Result<Snapshot, Gone> {
        let now = self.snapshot();
        if now.revision() == revision {
            return Ok(now);
        }
        let watch_cache = &self.inner.shared.watch_cache;
        let changes = watch_cache.changes(kind, revision, now.revision())?;
        let mut state = State::clone(now.state());
        for change in first_of_each_key(&changes) {
            state.undo(change);
        }
        state.set_revision(revision);
        Ok(Snapshot::new(Arc::new(state)))
    }
}

/// Returns each object's first change. Undoing that change restores the object's earlier version,
/// and so also undoes the object's later changes.
fn first_of_each_key(changes: &[Arc<Event>]) -> impl Iterator<Item = &Arc<Event>> {
    let mut seen = HashSet::new();
    changes
        .iter()
        .filter(move |&change| seen.insert(&change.entry.key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::entry::Entry;
    use crate::{Change, Expect, RingLimits, StoreConfig, Txn};
    use caravel_api::{Encoded, Key, KeyRange};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const KINDS: [&str; 2] = ["/registry/core/pods/", "/registry/core/configmaps/"];

    fn change(random: &mut StdRng) -> Change {
        let kind = KINDS[random.random_range(0..2)];
        let key = Key::from(format!("{kind}a/n{}", random.random_range(0..8)));
        let expect = Expect::Any;
        if random.random_bool(0.3) {
            return Change::Delete { key, expect };
        }
        let x: u64 = random.random();
        let object = Encoded::new(format!(r#"{{"metadata":{{"uid":"u"}},"x":{x}}}"#)).unwrap();
        Change::Put {
            key,
            expect,
            object,
        }
    }

    fn listed(snapshot: &Snapshot, kind: &str) -> Vec<Arc<Entry>> {
        snapshot.list(&KeyRange::prefix(kind)).cloned().collect()
    }

    #[tokio::test]
    async fn a_past_revision_equals_the_snapshot_taken_then() {
        let bytes = 30_000;
        let rings = RingLimits {
            bytes,
            burst: std::time::Duration::ZERO,
            ..RingLimits::default()
        };
        let config = StoreConfig {
            rings,
            ..StoreConfig::memory()
        };
        let store = Store::open(config).await.unwrap();
        let random = &mut StdRng::seed_from_u64(1);
        let mut kept = vec![store.snapshot()];
        for _ in 0..200 {
            let txn =
                (0..random.random_range(1..3)).fold(Txn::new(), |txn, _| txn.with(change(random)));
            store.commit(txn).await.unwrap();
            kept.push(store.snapshot());
        }
        for kind in KINDS {
            let (mut found, mut gone) = (0, 0);
            for then in &kept {
                let Ok(past) = store.past(kind, then.revision()) else {
                    assert_eq!(
                        found, 0,
                        "a revision is gone, although an older one was found"
                    );
                    gone += 1;
                    continue;
                };
                found += 1;
                let watch_cache = &store.inner.shared.watch_cache;
                let changes =
                    watch_cache.changes(kind, then.revision(), store.snapshot().revision());
                // Each kind has only 8 keys.
                assert!(first_of_each_key(&changes.unwrap()).count() <= 8);
                assert_eq!(past.revision(), then.revision());
                let (past, then) = (listed(&past, kind), listed(then, kind));
                assert_eq!(past.len(), then.len());
                assert!(past.iter().zip(&then).all(|(a, b)| Arc::ptr_eq(a, b)));
            }
            assert!(found > 10 && gone > 10, "{found} found, {gone} gone");
        }
    }
}
