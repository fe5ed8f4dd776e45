//! Decides which events a ring keeps beyond its byte limit: recent ones that a client may still read (ADR 86).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use caravel_api::Revision;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::event::Event;

/// The clients of one kind. One that has listed it, or whose watch has ended, may start a watch from its last revision.
#[derive(Default)]
pub(super) struct Demand {
    pub watches: usize,
    pub last_use: Option<Instant>,
}

/// The positions of the watches that span several kinds. The controllers always have one on all kinds, so such a watch
/// protects only the events that it has not read.
#[derive(Default)]
pub(super) struct WideCursors(Mutex<Vec<Weak<AtomicU64>>>);

impl WideCursors {
    /// Registers a watch. It stores its position in the returned counter.
    pub fn open(&self, position: Revision) -> Arc<AtomicU64> {
        let cursor = Arc::new(AtomicU64::new(position.0));
        self.0.lock().push(Arc::downgrade(&cursor));
        cursor
    }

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
pub(super) struct Round {
    pub now: Instant,
    pub burst: Duration,
    /// Every watch that spans several kinds has read up to this revision.
    pub read_by_all: Revision,
}

impl Round {
    pub fn spares(&self, demand: &Demand, event: &Event) -> bool {
        let is_recent = |time: Instant| self.now - time < self.burst;
        let is_in_use = demand.watches > 0 || demand.last_use.is_some_and(is_recent);
        is_recent(event.seen) && (is_in_use || event.revision > self.read_by_all)
    }
}
