//! Decides which events are kept beyond a kind's ordinary bytes: recent ones that somebody may still read (ADR 86).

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

/// The positions of the watches of several kinds. The controllers have one on all kinds, so these protect only what they have not read.
#[derive(Default)]
pub(super) struct WideCursors(Mutex<Vec<Weak<AtomicU64>>>);

impl WideCursors {
    /// The watch stores its position in the result.
    pub fn open(&self, position: Revision) -> Arc<AtomicU64> {
        let cursor = Arc::new(AtomicU64::new(position.0));
        self.0.lock().push(Arc::downgrade(&cursor));
        cursor
    }

    pub fn slowest(&self) -> Revision {
        let mut cursors = self.0.lock();
        cursors.retain(|cursor| cursor.strong_count() > 0);
        let open = cursors.iter().filter_map(Weak::upgrade);
        Revision(open.fold(u64::MAX, |least, it| least.min(it.load(Ordering::Relaxed))))
    }
}

/// What is the same for all kinds in one round of evictions.
#[derive(Clone, Copy)]
pub(super) struct Round {
    pub now: Instant,
    pub burst: Duration,
    /// Every watch of several kinds has read up to here.
    pub read_by_all: Revision,
}

impl Round {
    pub fn spares(&self, demand: &Demand, event: &Event) -> bool {
        let is_recent = |time: Instant| self.now - time < self.burst;
        let is_in_use = demand.watches > 0 || demand.last_use.is_some_and(is_recent);
        is_recent(event.seen) && (is_in_use || event.revision > self.read_by_all)
    }
}
