//! Stores recent events for watches, and wakes only the watches that an event may match.
//!
//! A [`Ring`] holds the recent events of one kind, bounded in bytes and age. An index lets a watch
//! with a selector skip the events that it does not select. The index for a set of attributes, such
//! as the label `app`, is a *router*. Its list of the revisions for one value, such as `app=web`,
//! is a *topic*.
//!
//! A ring or a topic has all of its events after a certain revision, its *floor*:
//!
//! ```text
//! ring, floor 40:            41  45  46  52
//! topic app=web, floor 45:           46  52
//! ```
//!
//! Here a watch of `app=web` at revision 40 reads 41 and 45 from the ring, and the rest through
//! the topic. `Subscription::read` makes that choice.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{KeyRange, Revision};
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::demand::{Demand, EvictionRound};
use super::filter::{Attribute, TopicId, WatchFilter, topics_of};
use super::history::History;
use super::router::{Dispatcher, Router};
use super::{Gone, WatchCache};
use crate::watch::event::Event;

/// The most routers of a ring, since each adds work to every event. Beyond this limit, new watches
/// are routed by namespace, name and node only.
pub(super) const MAX_ROUTERS: usize = 64;
/// The bytes of events that a watch takes at once. They stay in memory until its client has read
/// them, even if the ring evicts them.
pub(super) const READ_AHEAD: usize = 128 << 10;
/// The most events that one push evicts, so that a commit is not delayed when many expire at once.
/// A periodic task evicts the rest.
const EVICTIONS_PER_PUSH: usize = 64;

pub(super) struct Ring {
    /// Wakes the watchers that have no router, and the dispatchers. A *dispatcher* is a task that
    /// fills a router's topics in the background, because an attribute needs the decoded object.
    pub changed: watch::Sender<()>,
    pub state: RwLock<RingState>,
}

pub(super) struct RingState {
    pub history: History,
    pub routers: HashMap<u64, Router>,
    /// Tracks whether clients use this kind. If they do, recent events are kept even beyond the
    /// byte limit.
    pub demand: Demand,
}

/// A watcher's topics in a router.
pub(super) struct Subscription {
    pub ring: Arc<Ring>,
    pub woken: Arc<Notify>,
    router_id: u64,
    topics: Vec<TopicId>,
}

impl Ring {
    pub fn new(floor: Revision, demand: Demand) -> Self {
        Ring {
            changed: watch::Sender::new(()),
            state: RwLock::new(RingState {
                history: History::new(floor),
                routers: HashMap::new(),
                demand,
            }),
        }
    }

    pub fn record_use(&self) {
        self.state.write().demand.last_use = Some(Instant::now());
    }

    /// Appends an event, and evicts old events beyond `limit` bytes. `round` may spare a recent
    /// event from that eviction, if clients use this kind or a watch may still need the event.
    pub fn push(&self, event: Arc<Event>, limit: usize, round: EvictionRound) {
        let RingState {
            history,
            routers,
            demand,
        } = &mut *self.state.write();
        // Add the event to its topics now, except in the routers whose dispatcher does so later.
        for router in routers
            .values_mut()
            .filter(|router| router.dispatcher.is_none())
        {
            let topics = topics_of(&router.attributes, &event);
            router.route(event.revision, topics, history.floor);
        }
        let newest = event.revision;
        history.push(event);
        // Eviction stops at the first event that is spared. The new event always is.
        history.trim(limit, EVICTIONS_PER_PUSH, |event| {
            event.revision == newest || round.spares(demand, event)
        });
    }

    /// Wakes the watchers of the pushed events. The caller must first publish the events'
    /// revision, because watchers read only up to the published revision.
    pub fn wake(&self) {
        let mut to_wake = Vec::new();
        for router in self.state.write().routers.values_mut() {
            router.take_woken(&mut to_wake);
        }
        for watcher in to_wake {
            watcher.notify_one();
        }
        self.changed.send_replace(());
    }

    pub fn reset(&self, floor: Revision) {
        let mut state = self.state.write();
        state.history = History::new(floor);
        for router in state.routers.values_mut() {
            router.skip_to(floor);
        }
    }

    pub fn expire(&self, now: Instant, age: Duration) {
        let RingState {
            history, routers, ..
        } = &mut *self.state.write();
        history.expire(now, age);
        routers.retain(|_, router| {
            router.expire(now, history.floor);
            !router.is_unused()
        });
    }

    /// Subscribes a watch to its topics, and creates their router if necessary. Returns `None` if
    /// the filter has no condition that can be routed by. `start_dispatcher` is called with the
    /// router's ID, if a new router needs a dispatcher.
    pub fn subscribe(
        self: &Arc<Self>,
        cache: &WatchCache,
        mut filter: WatchFilter,
        start_dispatcher: impl FnOnce(u64) -> Dispatcher,
    ) -> Option<Subscription> {
        if filter.is_empty() {
            return None;
        }
        let RingState {
            history, routers, ..
        } = &mut *self.state.write();
        if routers.len() >= MAX_ROUTERS && !routers.contains_key(&filter.router_id()) {
            // No router may be added for these attributes, so keep only namespace, name and node.
            filter = filter.coarse();
            if filter.is_empty() {
                return None;
            }
        }
        let subscription = Subscription {
            ring: self.clone(),
            woken: Arc::default(),
            router_id: filter.router_id(),
            topics: filter.topics(),
        };
        let router = routers.entry(subscription.router_id).or_insert_with(|| {
            let attributes: Arc<[Attribute]> = filter.attributes().collect();
            let needs_decoding = attributes.iter().any(Attribute::decodes);
            let dispatcher = needs_decoding.then(|| start_dispatcher(subscription.router_id));
            Router::new(attributes, dispatcher, history.newest())
        });
        router.subscribe(&subscription.topics, &subscription.woken);
        if router.routed > *cache.published.borrow() {
            // The watcher must not miss the wake-up for a commit that is pushed but not yet
            // published. That commit's event may have been routed before these topics existed, so
            // `touch` makes the next `wake` include them.
            router.touch(&subscription.topics);
        }
        Some(subscription)
    }
}

impl Subscription {
    /// Appends the events of the subscription's topics in `after+1..=until` to `into`, if their
    /// keys are in `range`. Returns the revision up to which it has read.
    pub fn read(
        &self,
        range: &KeyRange,
        after: Revision,
        until: Revision,
        into: &mut VecDeque<Arc<Event>>,
    ) -> Result<Revision, Gone> {
        let RingState {
            history, routers, ..
        } = &*self.ring.state.read();
        let router = routers.get(&self.router_id).ok_or(Gone)?;
        let floor = router.floor(&self.topics);
        if after < floor {
            // The topics do not reach back to the watch's position, so read the unfiltered ring.
            // This returns `Gone` if the ring has evicted an event that the watch needs.
            return history.read(range, after, until.min(floor), READ_AHEAD, into);
        }
        // A dispatcher fills the topics with a delay. Stop at the revision that it has reached.
        let is_router_behind = router.routed < history.newest();
        let end = if is_router_behind {
            until.min(router.routed)
        } else {
            until
        };
        let mut last = after;
        let mut bytes_read = 0;
        while let Some(revision) = router.next(&self.topics, last)
            && revision <= end
        {
            if bytes_read >= READ_AHEAD {
                return Ok(last);
            }
            let event = history.get(revision).ok_or(Gone)?;
            bytes_read += event.cost();
            last = revision;
            if range.contains(&event.entry.key) {
                into.push_back(event.clone());
            }
        }
        Ok(end.max(after))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.ring.state.write();
        if let Some(router) = state.routers.get_mut(&self.router_id) {
            router.unsubscribe(&self.topics, &self.woken);
            if router.is_unused() {
                state.routers.remove(&self.router_id);
            }
        }
    }
}
