//! Snapshots kept so that the pages of one list show one state: a continue token works for five minutes, then 410.
//!
//! A snapshot shares everything with the live state that has not changed since, so keeping a few is cheap; their number is bounded all the same.
//! The holder with the most snapshots loses its oldest.

use crate::connection::holder::Holder;
use caravel_api::{ResourceType, ResourceTypeRef, Revision};
use caravel_store::Snapshot;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

const KEEP: Duration = Duration::from_secs(300);
const MOST: usize = 128;

/// Recently paged snapshots, oldest first.
#[derive(Default)]
pub(crate) struct Pages(Mutex<VecDeque<Page>>);

struct Page {
    asked: Instant,
    holder: Holder,
    /// What it may be asked for: other kinds may be of another time ([`caravel_store::Store::past`]).
    of: ResourceTypeRef,
    snapshot: Snapshot,
}

impl Page {
    fn is(&self, resource_type: &ResourceType, revision: Revision) -> bool {
        *self.of == *resource_type && self.snapshot.revision() == revision
    }
}

impl Pages {
    /// Keeps a snapshot that a continue token will refer to.
    pub(crate) fn keep(&self, holder: Holder, of: &ResourceTypeRef, snapshot: &Snapshot) {
        let mut kept = self.0.lock();
        let asked = Instant::now();
        let is_same = |page: &Page| page.holder == holder && page.is(of, snapshot.revision());
        kept.retain(|page| !is_same(page));
        let evicted = (kept.len() >= MOST).then(|| evict(&mut kept));
        kept.push_back(Page {
            asked,
            holder,
            of: of.clone(),
            snapshot: snapshot.clone(),
        });
        drop(kept);
        drop(evicted);
    }

    /// Drops the snapshots whose tokens have expired, and with them the old objects that they pin.
    pub(crate) fn expire(&self) {
        let mut kept = self.0.lock();
        let count = kept.partition_point(|page| page.asked.elapsed() >= KEEP);
        let expired = Vec::from_iter(kept.drain(..count));
        drop(kept);
        drop(expired);
    }

    /// Makes room. Whoever still asks for it gets it from the past, or 410. False if there is none.
    pub(crate) fn forget_oldest(&self) -> bool {
        let oldest = evict(&mut self.0.lock());
        oldest.is_some()
    }

    /// The snapshot at exactly this revision, if it is still kept.
    pub(crate) fn at(&self, resource_type: &ResourceType, revision: Revision) -> Option<Snapshot> {
        let kept = self.0.lock();
        let page = kept.iter().rfind(|page| page.is(resource_type, revision))?;
        (page.asked.elapsed() < KEEP).then(|| page.snapshot.clone())
    }
}

fn evict(kept: &mut VecDeque<Page>) -> Option<Page> {
    let mut counts = HashMap::<&Holder, usize>::new();
    for page in kept.iter() {
        *counts.entry(&page.holder).or_default() += 1;
    }
    let most = counts.values().max()?;
    let oldest = kept
        .iter()
        .position(|page| counts.get(&page.holder) == Some(most))?;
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
        let (store, pages) = (Store::memory().await.unwrap(), Pages::default());
        let maps: ResourceTypeRef = ConfigMap::resource_type().into();
        let first = store.snapshot();
        pages.keep(Holder::User("other".into()), &maps, &first);
        for number in 0..2 * MOST {
            let json = format!(r#"{{"metadata":{{"name":"m{number}","namespace":"a"}}}}"#);
            let put = Change::Put {
                key: maps.key("a", &format!("m{number}")),
                expect: Expect::Absent,
                object: Encoded::new(json.into_bytes()).unwrap(),
            };
            store.commit(Txn::new().with(put)).await.unwrap();
            pages.keep(Holder::User("greedy".into()), &maps, &store.snapshot());
        }
        assert_eq!(pages.0.lock().len(), MOST);
        assert!(pages.at(&maps, first.revision()).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_expires_without_another_list() {
        let (store, pages) = (Store::memory().await.unwrap(), Pages::default());
        pages.keep(
            Holder::Server,
            &ConfigMap::resource_type().into(),
            &store.snapshot(),
        );
        for left in [1, 0] {
            tokio::time::advance(KEEP / 2).await;
            pages.expire();
            assert_eq!(pages.0.lock().len(), left);
        }
    }
}
