//! Snapshots kept so that the pages of one list show one state: a continue token works for five minutes, then 410.
//!
//! A snapshot shares everything with the live state that has not changed since, so keeping a few is cheap; their number is bounded all the same.

use caravel_api::{ResourceType, ResourceTypeRef, Revision};
use caravel_store::Snapshot;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

const KEEP: Duration = Duration::from_secs(300);
const MOST: usize = 128;

/// Recently paged snapshots, oldest first.
#[derive(Default)]
pub(crate) struct Pages(Mutex<VecDeque<Page>>);

struct Page {
    asked: Instant,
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
    pub(crate) fn keep(&self, of: &ResourceTypeRef, snapshot: &Snapshot) {
        let mut kept = self.0.lock();
        let asked = Instant::now();
        kept.retain(|page| page.asked.elapsed() < KEEP && !page.is(of, snapshot.revision()));
        while kept.len() >= MOST {
            kept.pop_front();
        }
        kept.push_back(Page {
            asked,
            of: of.clone(),
            snapshot: snapshot.clone(),
        });
    }

    /// Makes room. Whoever still asks for it gets it from the past, or 410. False if there is none.
    pub(crate) fn forget_oldest(&self) -> bool {
        let oldest = self.0.lock().pop_front();
        oldest.is_some()
    }

    /// The snapshot at exactly this revision, if it is still kept.
    pub(crate) fn at(&self, resource_type: &ResourceType, revision: Revision) -> Option<Snapshot> {
        let kept = self.0.lock();
        let page = kept.iter().find(|page| page.is(resource_type, revision))?;
        (page.asked.elapsed() < KEEP).then(|| page.snapshot.clone())
    }
}
