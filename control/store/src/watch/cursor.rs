//! Implements [`Watch`], which reads the changes of a key range from the watch history.
//!
//! The `WatchCache` holds that history in one ring buffer of events for each kind. A watch copies
//! events from there to its own queue, in batches. It ends with `Gone` once an event that it needs
//! was evicted.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use caravel_api::{KeyRange, Revision};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};

use super::dispatcher::start_dispatcher;
use super::ring::{READ_AHEAD, Ring, Subscription};
use super::{DELAY_SHARDS, Gone, WatchCache, WatchFilter, WatchItem};
use crate::objects::state::single_kind;
use crate::watch::event::Event;

/// The place from which a watch reads its events, with the signal that wakes the watch.
enum Source {
    /// The selected events of one kind. A *topic* indexes a ring's events for a value, such as the
    /// label `app=web`.
    Topics(Subscription),
    /// All events of one kind.
    Kind(Arc<Ring>, watch::Receiver<()>),
    /// The events of a range that spans several kinds. The atomic holds the watch's position, so
    /// that the cache can keep the recent events that the watch has not read yet.
    SeveralKinds(watch::Receiver<Revision>, Arc<AtomicU64>),
}

impl Source {
    fn ring(&self) -> Option<&Ring> {
        match self {
            Source::Topics(subscription) => Some(&subscription.ring),
            Source::Kind(ring, _) => Some(ring),
            Source::SeveralKinds(..) => None,
        }
    }

    async fn changed(&mut self) {
        // Waiting cannot fail, because the senders live in the cache, which the watch holds.
        match self {
            Source::Topics(subscription) => subscription.woken.notified().await,
            Source::Kind(_, changed) => changed.changed().await.unwrap_or_default(),
            Source::SeveralKinds(published, _) => published.changed().await.unwrap_or_default(),
        }
    }
}

/// A stream of the changes in a key range.
pub struct Watch {
    cache: Arc<WatchCache>,
    source: Source,
    range: KeyRange,
    /// Every event up to this revision was delivered or is in `queue`.
    position: Revision,
    queue: VecDeque<Arc<Event>>,
    /// The timer for the next progress report. It is kept between calls, so that waiting for an
    /// event does not lock the runtime's timers.
    next_progress: Pin<Box<Sleep>>,
    /// Which of the cache's histograms records this watch's delays.
    delay_shard: usize,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.cache.watchers.fetch_sub(1, Ordering::Relaxed);
        if let Some(ring) = self.source.ring() {
            // `demand` records the use of the kind. A ring in recent use keeps more events.
            let demand = &mut ring.state.write().demand;
            demand.watches -= 1;
            demand.last_use = Some(Instant::now());
        }
    }
}

impl Watch {
    pub(super) fn open(
        cache: &Arc<WatchCache>,
        range: KeyRange,
        filter: WatchFilter,
        after: Revision,
    ) -> Result<Self, Gone> {
        let source = match single_kind(&range).map(|prefix| cache.ring(prefix)) {
            None => Source::SeveralKinds(cache.published(), cache.wide_cursors.open(after)),
            Some(ring) => {
                // If assigning events to topics requires decoding them, a background task does it.
                let dispatcher = |router: u64| start_dispatcher(&ring, router, cache.published());
                match ring.subscribe(cache, filter.within(&range), dispatcher) {
                    Some(subscription) => Source::Topics(subscription),
                    // The filter cannot be expressed as topics, so the watch reads the whole ring.
                    None => Source::Kind(ring.clone(), ring.changed.subscribe()),
                }
            }
        };
        if let Some(ring) = source.ring() {
            ring.state.write().demand.watches += 1;
        }
        let number = cache.watchers.fetch_add(1, Ordering::Relaxed);
        let mut watch = Watch {
            cache: cache.clone(),
            source,
            range,
            position: after,
            queue: VecDeque::new(),
            next_progress: Box::pin(sleep(cache.limits.progress)),
            delay_shard: number as usize % DELAY_SHARDS,
        };
        watch.fill()?;
        Ok(watch)
    }

    /// Waits for the next event, or for a progress report if the watch is idle. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchItem, Gone> {
        loop {
            if let Some(event) = self.try_next()? {
                return Ok(WatchItem::Event(event));
            }
            let now = Instant::now();
            if now >= self.next_progress.deadline() {
                self.next_progress
                    .as_mut()
                    .reset(now + self.cache.limits.progress);
                return Ok(WatchItem::Progress(self.position));
            }
            tokio::select! {
                biased;
                () = self.source.changed() => {}
                () = &mut self.next_progress => {}
            }
        }
    }

    /// Returns the next event without waiting, if there is one.
    pub fn try_next(&mut self) -> Result<Option<Arc<Event>>, Gone> {
        if self.queue.is_empty() {
            self.fill()?;
        }
        let next = self.queue.pop_front();
        if let Some(event) = &next {
            debug_assert!(
                self.range.contains(&event.entry.key) && event.revision <= self.progress(),
                "a watch yields changes of its range, once and in order"
            );
        }
        Ok(next)
    }

    /// The revision up to which `next` has returned every change of the range.
    pub fn progress(&self) -> Revision {
        self.queue
            .front()
            .map_or(self.position, |event| Revision(event.revision.0 - 1))
    }

    /// Fills the queue: reads the history until an event matches or none is left.
    fn fill(&mut self) -> Result<(), Gone> {
        // Clear the wake-up signal before reading, so that only a later change wakes the watch.
        match &mut self.source {
            Source::Topics(_) => {}
            Source::Kind(_, changed) => changed.mark_unchanged(),
            Source::SeveralKinds(published, _) => published.mark_unchanged(),
        }
        // The published revision is the newest one that readers may see. Read it first, because all
        // events up to that revision are already in the rings.
        let until = *self.cache.published.borrow();
        // Read at least once, even without new events: if the ring has evicted events after
        // `position`, the watch must end with `Gone`.
        loop {
            let from = self.position;
            self.position = self.read(until)?;
            if !self.queue.is_empty() {
                let now = Instant::now();
                let delays = self.queue.iter().map(|event| now - event.seen);
                self.cache.delays[self.delay_shard].add_all(delays);
                return Ok(());
            }
            let has_caught_up = self.position >= until;
            // Topics that a background task fills may lag. That task wakes the watch later.
            let is_source_behind = self.position == from;
            if has_caught_up || is_source_behind {
                return Ok(());
            }
        }
    }

    /// Queues matching events up to the revision `until` at most, and returns the new position.
    fn read(&mut self, until: Revision) -> Result<Revision, Gone> {
        let Watch {
            range,
            position,
            queue,
            ..
        } = self;
        match &self.source {
            Source::Topics(subscription) => subscription.read(range, *position, until, queue),
            Source::Kind(ring, _) => {
                let state = ring.state.read();
                state
                    .history
                    .read(range, *position, until, READ_AHEAD, queue)
            }
            Source::SeveralKinds(..) if *position >= until => Ok(*position),
            Source::SeveralKinds(_, cursor) => {
                let mut events: Vec<Arc<Event>> = Vec::new();
                for ring in self.cache.rings_of(range, *position)? {
                    let state = ring.state.read();
                    state
                        .history
                        .read(range, *position, until, usize::MAX, &mut events)?;
                }
                // Merge the kinds' events into one order.
                events.sort_by_key(|event| event.revision);
                queue.extend(events);
                cursor.store(until.0, Ordering::Relaxed);
                Ok(until)
            }
        }
    }
}
