//! Keeps the snapshots of paginated lists, so that all pages of a list show the same revision. A
//! continue token works for five minutes. After that, a request with it gets 410 Gone.
//!
//! A snapshot shares all unchanged objects with the live state, so keeping a few is cheap. The
//! number of snapshots is still limited. Each snapshot is charged to a *holder*: the user,
//! namespace or client address that made the list request. At the limit, the holder with the most
//! snapshots loses its oldest one.

use crate::connection::holder::Holder;
use caravel_api::{ResourceType, ResourceTypeRef, Revision};
use caravel_store::Snapshot;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

const TOKEN_LIFETIME: Duration = Duration::from_secs(300);
const MAX_SNAPSHOTS: usize = 128;

/// The snapshots of recent paginated lists, oldest first.
#[derive(Default)]
pub(crate) struct PaginationSnapshots(Mutex<VecDeque<KeptSnapshot>>);

struct KeptSnapshot {
    last_used: Instant,
    holder: Holder,
    /// The kind that was listed. The snapshot is valid only for this kind, because it may come from
    /// [`caravel_store::Store::past`], which rolls back only one kind to an earlier revision.
    resource_type: ResourceTypeRef,
    snapshot: Snapshot,
}

impl KeptSnapshot {
    fn matches(&self, resource_type: &ResourceType, revision: Revision) -> bool {
        *self.resource_type == *resource_type && self.snapshot.revision() == revision
    }
}

impl PaginationSnapshots {
    /// Keeps a snapshot that a continue token will refer to.
    pub(crate) fn keep(
        &self,
        holder: Holder,
        resource_type: &ResourceTypeRef,
        snapshot: &Snapshot,
    ) {
        let mut kept = self.0.lock();
        let last_used = Instant::now();
        let is_same = |entry: &KeptSnapshot| {
            entry.holder == holder && entry.matches(resource_type, snapshot.revision())
        };
        kept.retain(|entry| !is_same(entry));
        let evicted = (kept.len() >= MAX_SNAPSHOTS).then(|| evict(&mut kept));
        kept.push_back(KeptSnapshot {
            last_used,
            holder,
            resource_type: resource_type.clone(),
            snapshot: snapshot.clone(),
        });
        // Release the lock first, because freeing a snapshot's objects can be slow.
        drop(kept);
        drop(evicted);
    }

    /// Drops the snapshots whose tokens have expired, and with them the old objects that they pin.
    pub(crate) fn expire(&self) {
        let mut kept = self.0.lock();
        let count = kept.partition_point(|entry| entry.last_used.elapsed() >= TOKEN_LIFETIME);
        let expired = Vec::from_iter(kept.drain(..count));
        drop(kept);
        drop(expired);
    }

    /// Evicts one snapshot to free memory, and returns false if there is none. The next page of
    /// that list is then rebuilt from the store's watch history, or gets 410.
    pub(crate) fn forget_oldest(&self) -> bool {
        let oldest = evict(&mut self.0.lock());
        oldest.is_some()
    }

    /// The snapshot at exactly this revision, if it is still kept.
    pub(crate) fn at(&self, resource_type: &ResourceType, revision: Revision) -> Option<Snapshot> {
        let kept = self.0.lock();
        let entry = kept
            .iter()
            .rfind(|entry| entry.matches(resource_type, revision))?;
        (entry.last_used.elapsed() < TOKEN_LIFETIME).then(|| entry.snapshot.clone())
    }
}

/// Removes and returns the oldest snapshot of the holder that has the most.
fn evict(kept: &mut VecDeque<KeptSnapshot>) -> Option<KeptSnapshot> {
    let mut counts = HashMap::<&Holder, usize>::new();
    for entry in kept.iter() {
        *counts.entry(&entry.holder).or_default() += 1;
    }
    let most = counts.values().max()?;
    let oldest = kept
        .iter()
        .position(|entry| counts.get(&entry.holder) == Some(most))?;
    kept.remove(oldest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::{Encoded, Kind};
    use caravel_store::{Change, Expect, Store, Txn};
    use k8s_openapi::api::core::v1::ConfigMap;

    #[tokio::test]
    async fn many_paged_lists_do_not_evict_another_users_snapshot() {
        let (store, pages) = (
            Store::memory().await.unwrap(),
            PaginationSnapshots::default(),
        );
        let maps: ResourceTypeRef = ConfigMap::resource_type().into();
        let first = store.snapshot();
        pages.keep(Holder::User("other".into()), &maps, &first);
        for number in 0..2 * MAX_SNAPSHOTS {
            let json = format!(r#"{{"metadata":{{"name":"m{number}","namespace":"a"}}}}"#);
            let put = Change::Put {
                key: maps.key("a", &format!("m{number}")),
                expect: Expect::Absent,
                object: Encoded::new(json.into_bytes()).unwrap(),
            };
            store.commit(Txn::new().with(put)).await.unwrap();
            pages.keep(Holder::User("greedy".into()), &maps, &store.snapshot());
        }
        assert_eq!(pages.0.lock().len(), MAX_SNAPSHOTS);
        assert!(pages.at(&maps, first.revision()).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_pagination_snapshot_expires_even_without_further_list_requests() {
        let (store, pages) = (
            Store::memory().await.unwrap(),
            PaginationSnapshots::default(),
        );
        pages.keep(
            Holder::Server,
            &ConfigMap::resource_type().into(),
            &store.snapshot(),
        );
        // `left` is the number of snapshots that remain after each half of the lifetime.
        for left in [1, 0] {
            tokio::time::advance(TOKEN_LIFETIME / 2).await;
            pages.expire();
            assert_eq!(pages.0.lock().len(), left);
        }
    }
}
