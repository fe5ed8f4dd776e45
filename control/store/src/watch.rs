//! The watch cache, in place of kube-apiserver's cacher.
//!
//! A *ring* holds the recent events of one kind. Its *floor* is the revision up to which events may
//! have been evicted. The [`WatchCache`] holds all rings of a replica. A watch is a *cursor* that
//! reads a ring at its own pace:
//!
//! ```text
//! ring of pods, floor 40:   41  45  46  52
//! a watch at 45 yields 46 and 52; a watch at 38 ends with Gone
//! ```
//!
//! A watch delivers every change of its range after its revision, once and in order, or ends with
//! `Gone`. A slow watch costs no memory, because its unread events are stored only in the ring. An
//! event becomes visible only once the state at its revision can be read. A watch with a filter is
//! woken only by the events that concern it ([`router`]).
//!
//! Each ring has a byte limit. A *burst* is recent events beyond that limit. A ring keeps a burst
//! for 75 s by default, but only if a client may still read it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use caravel_api::{KeyRange, Revision};
use caravel_host::{blocking_if_large, memory};
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::sabotage::{self, Sabotage};
use crate::store::latency::{Counted, Durations};
use event::Event;

mod cursor;
mod demand;
mod dispatcher;
pub mod event;
mod filter;
mod history;
mod ring;
mod router;

pub use cursor::Watch;
use demand::{Demand, EvictionRound, WideCursors};
pub use filter::WatchFilter;
use ring::{Ring, RingState};

/// The delays of watchers are recorded in this many histograms, so that cores do not contend for a
/// single histogram.
const DELAY_SHARDS: usize = 16;
/// The limit on the total size of all rings is enforced only once for this many bytes of new
/// events, because enforcing it visits every ring.
const CHECK_TOTAL_EVERY_BYTES: usize = 1 << 20;
/// [`WatchCache::much_replaced`] is notified each time that writes have replaced this many bytes of
/// objects.
const MUCH_REPLACED_BYTES: usize = 16 << 20;
/// The most bytes of all rings together, however much memory the server has. A list at an old
/// revision undoes the later events, so this limit also bounds the work of such a list.
const MAX_TOTAL_BYTES: usize = 1 << 30;
/// Watchers may not have read events younger than this, so the total limit allows them extra space.
const MIN_AGE: Duration = Duration::from_secs(2);
/// Lets `History::trim` evict as many events as its byte limit requires.
const ANY_NUMBER_OF_EVENTS: usize = usize::MAX;

/// The changes after the given revision are no longer kept: list again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the changes after this revision are no longer kept")]
pub struct Gone;

/// Why a watch could not begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    #[error("the changes after this revision are no longer kept")]
    Gone,
    #[error("the revision is ahead of this server")]
    NotYet,
}

/// An item that a watch yields.
#[derive(Clone, Debug)]
pub enum WatchItem {
    Event(Arc<Event>),
    /// Nothing else happened up to this revision (a bookmark).
    Progress(Revision),
}

/// Limits of the rings.
#[derive(Clone, Copy, Debug)]
pub struct RingLimits {
    /// Bytes of past events kept per kind.
    pub bytes: usize,
    /// How long a ring may exceed `bytes` to keep the events of a burst.
    pub burst: Duration,
    /// Events older than this are evicted even if the ring has space.
    pub age: Duration,
    /// The interval at which an idle watch reports its revision, for bookmarks.
    pub progress: Duration,
}

impl Default for RingLimits {
    fn default() -> Self {
        RingLimits {
            bytes: 16 << 20,
            // This is kube-apiserver's value. It is longer than the interval of bookmarks, from
            // which clients resume.
            burst: Duration::from_secs(75),
            age: Duration::from_secs(900),
            progress: Duration::from_secs(60),
        }
    }
}

/// All rings of a replica. These methods evict events:
///
/// - `publish` keeps a ring within its own limit, except for a burst.
/// - `evict_past_bursts` evicts the events of a burst once they are no longer recent.
/// - `evict_to_total_limit` keeps all rings together within a total limit, even during a burst.
/// - `evict_by_age` evicts the events that are older than the age limit.
/// - `reset` discards all events when a Raft snapshot replaces the state.
pub(crate) struct WatchCache {
    limits: RingLimits,
    /// The newest revision that readers may see.
    published: watch::Sender<Revision>,
    rings: RwLock<Rings>,
    /// Bytes of events since the last [`WatchCache::evict_to_total_limit`].
    bytes_since_total_check: AtomicUsize,
    /// Bytes of replaced objects since the last notification of `much_replaced`.
    replaced_bytes: AtomicUsize,
    /// Wakes the task that updates the store's indexes. An index that is out of date still refers
    /// to the old versions of objects, so their memory is freed only once the index is updated.
    pub much_replaced: Notify,
    watchers: AtomicU64,
    /// The positions of the watches that span several kinds.
    wide_cursors: WideCursors,
    /// Histograms of the time from applying an event until a watcher read it.
    delays: [Durations; DELAY_SHARDS],
}

struct Rings {
    by_kind: BTreeMap<Arc<str>, Arc<Ring>>,
    /// No ring has an event at or below this revision.
    floor: Revision,
    /// Whether the log is being replayed at start-up. Clients are about to resume their watches. So
    /// each kind that changes counts as recently watched, and its ring may keep a burst.
    is_replaying: bool,
}

fn total_limit() -> usize {
    MAX_TOTAL_BYTES.min(memory::WATCH_HISTORY.bytes())
}

impl WatchCache {
    pub fn new(limits: RingLimits, floor: Revision) -> Self {
        WatchCache {
            limits,
            published: watch::Sender::new(floor),
            rings: RwLock::new(Rings {
                by_kind: BTreeMap::new(),
                floor,
                is_replaying: true,
            }),
            bytes_since_total_check: AtomicUsize::new(0),
            replaced_bytes: AtomicUsize::new(0),
            much_replaced: Notify::new(),
            watchers: AtomicU64::new(0),
            wide_cursors: WideCursors::default(),
            delays: Default::default(),
        }
    }

    /// A cursor over `range` that begins after the revision `after`. This replica must have reached
    /// that revision.
    pub fn watch(
        self: &Arc<Self>,
        range: KeyRange,
        filter: WatchFilter,
        after: Revision,
    ) -> Result<Watch, WatchError> {
        Watch::open(self, range, filter, after).map_err(|Gone| WatchError::Gone)
    }

    /// Returns the events of one kind after `after` and up to `until`, in order.
    pub fn changes(
        &self,
        prefix: &str,
        after: Revision,
        until: Revision,
    ) -> Result<Vec<Arc<Event>>, Gone> {
        let mut changes = Vec::new();
        let ring = self.ring(prefix);
        let all = KeyRange::prefix(prefix);
        let mut position = after;
        // Read in batches, since commits wait for the ring's lock.
        loop {
            let history = &ring.state.read().history;
            position = history.read(&all, position, until, ring::READ_AHEAD, &mut changes)?;
            if position >= until {
                return Ok(changes);
            }
        }
    }

    /// Adds `events` (in revision order) to their rings, runs `expose_state` to make the new state
    /// readable, then wakes the watchers that the events concern.
    pub fn publish(
        &self,
        events: Vec<Arc<Event>>,
        revision: Revision,
        expose_state: impl FnOnce(),
    ) {
        debug_assert!(
            revision >= *self.published.borrow(),
            "applying entries never lowers the revision"
        );
        debug_assert!(
            events.last().is_none_or(|last| last.revision <= revision),
            "no event is ahead of the state that readers see"
        );
        let mut touched: Vec<Arc<Ring>> = Vec::new();
        let round = self.eviction_round(Instant::now());
        for event in events {
            // A deliberate bug, which only test builds can enable, to prove that tests detect it.
            if sabotage::on(Sabotage::DropEvent) && event.revision.0 % 50 == 7 {
                continue;
            }
            let ring = self.ring(event.entry.key.kind_prefix());
            self.bytes_since_total_check
                .fetch_add(event.cost(), Ordering::Relaxed);
            self.replaced_bytes
                .fetch_add(event.old_version_bytes(), Ordering::Relaxed);
            ring.push(event, self.limits.bytes, round);
            if !touched.iter().any(|seen| Arc::ptr_eq(seen, &ring)) {
                touched.push(ring);
            }
        }
        // Watchers read only up to `published`. So no watcher sees an event before the state that
        // includes it can be read.
        expose_state();
        self.published.send_replace(revision);
        for ring in touched {
            ring.wake();
        }
        if self.replaced_bytes.load(Ordering::Relaxed) >= MUCH_REPLACED_BYTES {
            self.replaced_bytes.store(0, Ordering::Relaxed);
            self.much_replaced.notify_one();
        }
        if self.bytes_since_total_check.load(Ordering::Relaxed) >= CHECK_TOTAL_EVERY_BYTES {
            self.evict_to_total_limit(total_limit());
        }
    }

    /// Returns the inputs of the rule for bursts, `EvictionRound::spares`. It spares a recent event
    /// if a client is watching its kind or has recently listed or watched it (`Demand`), or if a
    /// watch of several kinds has not read the event yet.
    fn eviction_round(&self, now: Instant) -> EvictionRound {
        EvictionRound {
            now,
            burst_retention: self.limits.burst,
            read_by_all: self.wide_cursors.slowest(),
        }
    }

    /// Evicts the events that were kept beyond a ring's limit during a past burst, and frees the
    /// cached encodings of events that are no longer new. Call it each second.
    pub fn evict_past_bursts(&self, now: Instant) {
        let round = self.eviction_round(now);
        let rings: Vec<_> = self.rings.read().by_kind.values().cloned().collect();
        let mut evicted = Vec::new();
        for ring in rings {
            let RingState {
                history, demand, ..
            } = &mut *ring.state.write();
            let is_spared = |event: &Event| round.spares(demand, event);
            evicted.append(&mut history.trim(self.limits.bytes, ANY_NUMBER_OF_EVENTS, is_spared));
            history.release_frames(now);
        }
        self.evict_to_total_limit(total_limit());
        // Freeing many events takes long, so it is done after the locks are released.
        blocking_if_large(evicted.len() * size_of::<Event>(), || drop(evicted));
    }

    pub fn evict_by_age(&self, now: Instant) {
        let rings: Vec<_> = self.rings.read().by_kind.values().cloned().collect();
        for ring in rings {
            ring.expire(now, self.limits.age);
        }
    }

    /// Evicts events until all rings fit into `total` bytes. Each ring gets an equal share of the
    /// bytes that the smaller rings have left over, and a ring within its share loses nothing.
    /// For example, with a total of 90:
    ///
    /// ```text
    /// ring of 10   share 90 / 3 = 30   keeps 10
    /// ring of 50   share 80 / 2 = 40   keeps 40
    /// ring of 70   share 40 / 1 = 40   keeps 40
    /// ```
    fn evict_to_total_limit(&self, total: usize) {
        self.bytes_since_total_check.store(0, Ordering::Relaxed);
        let mut rings: Vec<_> = self.rings.read().by_kind.values().cloned().collect();
        rings.sort_by_cached_key(|ring| ring.state.read().history.bytes);
        let mut unassigned_bytes = total;
        let now = Instant::now();
        for (index, ring) in rings.iter().enumerate() {
            let remaining_rings = rings.len() - index;
            let share = unassigned_bytes / remaining_rings;
            let bytes = ring.state.read().history.bytes;
            if bytes > share {
                self.evict_to_share(ring, share, now);
            }
            unassigned_bytes -= bytes.min(share);
        }
    }

    /// Evicts a ring's oldest events down to `share` bytes. Events younger than `MIN_AGE` may take
    /// up to twice as much, within the ring's own limit.
    fn evict_to_share(&self, ring: &Ring, share: usize, now: Instant) {
        let history = &mut ring.state.write().history;
        let newest = history.newest();
        let spare_newest = |event: &Event| event.revision == newest;
        let spare_young = |event: &Event| now - event.seen < MIN_AGE;
        let limit_for_young = self.limits.bytes.clamp(share, 2 * share);
        // Evict even young events down to their larger limit, but never those of the newest
        // revision. Then evict only old events down to `share`.
        history.trim(limit_for_young, ANY_NUMBER_OF_EVENTS, spare_newest);
        history.trim(share, ANY_NUMBER_OF_EVENTS, spare_young);
    }

    /// Discards all events, because a Raft snapshot at `revision` has replaced the state. Every
    /// watch that is behind that revision ends with `Gone`.
    pub fn reset(&self, revision: Revision, expose_state: impl FnOnce()) {
        let mut rings = self.rings.write();
        rings.floor = revision;
        for ring in rings.by_kind.values() {
            ring.reset(revision);
        }
        expose_state();
        self.published.send_replace(revision);
        for ring in rings.by_kind.values() {
            ring.wake();
        }
    }

    pub fn is_replaying(&self) -> bool {
        self.rings.read().is_replaying
    }

    pub fn end_replay(&self) {
        let mut rings = self.rings.write();
        rings.is_replaying = false;
        rings.by_kind.values().for_each(|ring| ring.record_use());
    }

    /// Records that a client has listed the kind, and may watch it from that revision.
    pub fn record_list(&self, prefix: &str) {
        self.ring(prefix).record_use();
    }

    /// How many watches are open.
    pub fn watchers(&self) -> u64 {
        self.watchers.load(Ordering::Relaxed)
    }

    /// How long events waited for their watchers.
    pub fn delays(&self) -> Counted {
        let mut total = Counted::default();
        for shard in self.delays.iter().map(Durations::read) {
            total.count += shard.count;
            total.sum += shard.sum;
            for (sum, count) in total.cumulative.iter_mut().zip(shard.cumulative) {
                *sum += count;
            }
        }
        total
    }

    pub fn published(&self) -> watch::Receiver<Revision> {
        self.published.subscribe()
    }

    /// Bytes held by all rings.
    pub fn bytes(&self) -> usize {
        let rings = self.rings.read();
        let each = rings.by_kind.values();
        each.map(|ring| ring.state.read().history.bytes).sum()
    }

    /// The exact size of the old object versions in all rings. In contrast, [`WatchCache::bytes`]
    /// is an estimate that also includes current versions.
    pub fn old_version_bytes(&self) -> usize {
        let rings = self.rings.read();
        let each = rings.by_kind.values();
        each.map(|ring| ring.state.read().history.old_version_bytes)
            .sum()
    }

    /// Returns the ring of a kind, and creates it if necessary.
    fn ring(&self, prefix: &str) -> Arc<Ring> {
        if let Some(ring) = self.rings.read().by_kind.get(prefix) {
            return ring.clone();
        }
        let mut rings = self.rings.write();
        let floor = rings.floor;
        let demand = Demand {
            watches: 0,
            last_use: rings.is_replaying.then(Instant::now),
        };
        let ring = rings.by_kind.entry(Arc::from(prefix));
        ring.or_insert_with(|| Arc::new(Ring::new(floor, demand)))
            .clone()
    }

    /// Returns the rings whose keys may be in `range`, or `Gone` if a Raft snapshot has discarded
    /// the events after `position`.
    fn rings_of(&self, range: &KeyRange, position: Revision) -> Result<Vec<Arc<Ring>>, Gone> {
        let rings = self.rings.read();
        if position < rings.floor {
            return Err(Gone);
        }
        let overlaps = |prefix: &str| {
            let kind = KeyRange::prefix(prefix);
            kind.start < range.end && range.start < kind.end
        };
        Ok(rings
            .by_kind
            .iter()
            .filter(|(prefix, _)| overlaps(prefix))
            .map(|(_, ring)| ring.clone())
            .collect())
    }
}

#[cfg(test)]
mod tests;
