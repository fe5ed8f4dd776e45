//! Decides which events stay in a *ring*, the watch history of one kind, although the ring is over
//! its byte limit. It keeps the recent events that a client may still read (ADR 86).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use caravel_api::Revision;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::watch::event::Event;

/// How one kind is used by clients. A client that has listed the kind, or whose watch has ended,
/// may soon start a watch from its last revision.
#[derive(Default)]
pub(super) struct Demand {
    /// The number of open watches of this kind.
    pub watches: usize,
    /// When the kind was last listed, or a watch of it ended.
    pub last_use: Option<Instant>,
}

/// The positions of the watches that span several kinds. Such a watch protects only the events that
/// it has not read. It does not count as [`Demand`], because the controllers always watch all
/// kinds, which would keep every kind in use.
#[derive(Default)]
pub(super) struct WideCursors(Mutex<Vec<Weak<AtomicU64>>>);

impl WideCursors {
    /// Registers a watch. The watch must keep its position up to date in the returned atomic.
    pub fn open(&self, position: Revision) -> Arc<AtomicU64> {
        let cursor = Arc::new(AtomicU64::new(position.0));
        self.0.lock().push(Arc::downgrade(&cursor));
        cursor
    }

    /// The lowest position of an open watch, or the highest possible revision if no watch is open.
    pub fn slowest(&self) -> Revision {
        let mut cursors = self.0.lock();
        cursors.retain(|cursor| cursor.strong_count() > 0);
        let open = cursors.iter().filter_map(Weak::upgrade);
        Revision(open.fold(u64::MAX, |least, cursor| {
            least.min(cursor.load(Ordering::Relaxed))
        }))
    }
}

/// The inputs that all kinds share in one round of evictions.
#[derive(Clone, Copy)]
pub(super) struct EvictionRound {
    pub now: Instant,
    /// How long an event or a use counts as recent.
    pub burst_retention: Duration,
    /// Every watch that spans several kinds has read up to this revision.
    pub read_by_all: Revision,
}

impl EvictionRound {
    /// Whether `event` is kept although its ring is over the limit.
    pub fn spares(&self, demand: &Demand, event: &Event) -> bool {
        let is_recent = |time: Instant| self.now - time < self.burst_retention;
        let is_in_use = demand.watches > 0 || demand.last_use.is_some_and(is_recent);
        is_recent(event.seen) && (is_in_use || event.revision > self.read_by_all)
    }
}
