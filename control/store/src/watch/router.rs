//! Indexes the watchers of one kind by what they select, as kube-apiserver's cacher does by name and node.
//!
//! The *ring* is a buffer of the kind's recent events. Its *floor* is the revision up to which it
//! has evicted events.
//!
//! A *router* serves the watches that select by the same attributes, such as the namespace or a
//! label. It has a *topic* for each combination of values that is watched. A topic lists the
//! revisions of its events, so its watchers need not read the events of other topics. They also do
//! not expire when the ring evicts those other events.
//!
//! ```text
//! router for namespace and the label app
//!   topic (default, web): revisions 41, 52
//!   topic (default, db):  revision 45
//! ```

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::Revision;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::filter::{Attribute, TopicId};

/// A topic that was watched for `ESTABLISHED` outlives its last watcher by `LINGER`. A client whose
/// watch timed out can then resume even if the ring has evicted the client's last revision, because
/// the topic shows that the client missed nothing.
const ESTABLISHED: Duration = Duration::from_secs(60);
const LINGER: Duration = Duration::from_secs(10);

pub(super) struct Router {
    pub attributes: Arc<[Attribute]>,
    /// The task that routes events after they are published, if that requires decoding objects.
    /// Without such a task, events are routed as they enter the ring.
    pub dispatcher: Option<Dispatcher>,
    /// The revision up to which the kind's events were added to their topics.
    pub routed: Revision,
    topics: HashMap<TopicId, Topic>,
    /// Topics whose watchers are yet to be woken.
    touched: Vec<TopicId>,
}

/// Stops its task when dropped.
pub(super) struct Dispatcher(pub AbortHandle);

impl Drop for Dispatcher {
    fn drop(&mut self) {
        self.0.abort();
    }
}

struct Topic {
    /// `revisions` lists every event of the topic after this revision.
    floor: Revision,
    revisions: VecDeque<Revision>,
    watchers: Vec<Arc<Notify>>,
    created: Instant,
    /// When a watcher last unsubscribed.
    last_left: Instant,
}

impl Topic {
    fn evict(&mut self, ring_floor: Revision) {
        while let Some(&oldest) = self.revisions.front()
            && oldest <= ring_floor
        {
            self.revisions.pop_front();
            self.floor = oldest;
        }
    }
}

impl Router {
    pub fn new(
        attributes: Arc<[Attribute]>,
        dispatcher: Option<Dispatcher>,
        routed: Revision,
    ) -> Self {
        Router {
            attributes,
            dispatcher,
            routed,
            topics: HashMap::new(),
            touched: Vec::new(),
        }
    }

    pub fn is_unused(&self) -> bool {
        self.topics.is_empty()
    }

    pub fn subscribe(&mut self, topics: &[TopicId], watcher: &Arc<Notify>) {
        let now = Instant::now();
        for id in topics {
            let topic = self.topics.entry(*id).or_insert_with(|| Topic {
                floor: self.routed,
                revisions: VecDeque::new(),
                watchers: Vec::with_capacity(1),
                created: now,
                last_left: now,
            });
            topic.watchers.push(watcher.clone());
        }
    }

    pub fn unsubscribe(&mut self, topics: &[TopicId], watcher: &Arc<Notify>) {
        let now = Instant::now();
        for id in topics {
            let Some(topic) = self.topics.get_mut(id) else {
                continue;
            };
            topic.watchers.retain(|other| !Arc::ptr_eq(other, watcher));
            topic.last_left = now;
            if topic.watchers.is_empty() && now - topic.created < ESTABLISHED {
                self.topics.remove(id);
            }
        }
    }

    /// Adds the event at `revision` to those of `topics` that are watched. An event has up to two
    /// topics: those of the object before and after the change.
    pub fn route(
        &mut self,
        revision: Revision,
        topics: [Option<TopicId>; 2],
        ring_floor: Revision,
    ) {
        if revision <= self.routed {
            return;
        }
        self.routed = revision;
        for id in topics.into_iter().flatten() {
            if let Some(topic) = self.topics.get_mut(&id) {
                topic.evict(ring_floor);
                topic.revisions.push_back(revision);
                self.touched.push(id);
            }
        }
    }

    /// Advances to `floor` without routing the events up to that revision. The watchers must read
    /// those events from the ring, or end with 410 Gone.
    pub fn skip_to(&mut self, floor: Revision) {
        self.routed = floor;
        for (id, topic) in &mut self.topics {
            topic.revisions.clear();
            topic.floor = floor;
            self.touched.push(*id);
        }
    }

    /// Marks `topics` so that their watchers are woken.
    pub fn touch(&mut self, topics: &[TopicId]) {
        self.touched.extend(topics);
    }

    /// Collects the watchers of the topics that changed since the last call.
    pub fn take_woken(&mut self, into: &mut Vec<Arc<Notify>>) {
        self.touched.sort_unstable();
        self.touched.dedup();
        for id in self.touched.drain(..) {
            if let Some(topic) = self.topics.get(&id) {
                into.extend(topic.watchers.iter().cloned());
            }
        }
    }

    /// Drops the revisions that the ring has evicted, and the topics that have had no watcher for
    /// `LINGER`.
    pub fn expire(&mut self, now: Instant, ring_floor: Revision) {
        self.topics.retain(|_, topic| {
            topic.evict(ring_floor);
            topic.revisions.shrink_to(topic.revisions.len() * 2);
            !topic.watchers.is_empty() || now.saturating_duration_since(topic.last_left) < LINGER
        });
    }

    /// The revision after which each of `topics` lists all of its events.
    pub fn floor(&self, topics: &[TopicId]) -> Revision {
        let topics = topics.iter().filter_map(|id| self.topics.get(id));
        topics.map(|topic| topic.floor).max().unwrap_or(self.routed)
    }

    /// The first revision after `after` in any of `topics`.
    pub fn next(&self, topics: &[TopicId], after: Revision) -> Option<Revision> {
        let next = |id: &TopicId| {
            let revisions = &self.topics.get(id)?.revisions;
            revisions.get(revisions.partition_point(|revision| *revision <= after))
        };
        topics.iter().filter_map(next).min().copied()
    }
}
