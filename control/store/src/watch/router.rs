//! Indexes the watchers of one kind by what they select, as kube-apiserver's cacher does by name and node.
//!
//! A *router* serves the watches that select by the same attributes, such as the namespace or a
//! label. It has a *topic* for each combination of values that is watched. A topic lists the
//! revisions of its events, so its watchers need not read the events of other topics.
//!
//! The events themselves are in the *ring*, the buffer of the kind's recent events. A watch ends
//! with 410 Gone if the ring evicts an event of its topic that it has not read yet.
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

/// A topic that is younger than this is removed as soon as its last watcher leaves.
const MIN_AGE_TO_LINGER: Duration = Duration::from_secs(60);
/// How long an older topic outlives its last watcher. A client that reconnects after a timeout can
/// then resume without a new list, because the topic shows that it has missed no event.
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
    topics_to_wake: Vec<TopicId>,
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
    complete_after: Revision,
    revisions: VecDeque<Revision>,
    watchers: Vec<Arc<Notify>>,
    created: Instant,
    /// When a watcher last unsubscribed.
    last_left: Instant,
}

impl Topic {
    /// Drops the revisions whose events have left the ring: those up to `evicted_up_to`.
    fn evict(&mut self, evicted_up_to: Revision) {
        while let Some(&oldest) = self.revisions.front()
            && oldest <= evicted_up_to
        {
            self.revisions.pop_front();
            self.complete_after = oldest;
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
            topics_to_wake: Vec::new(),
        }
    }

    pub fn is_unused(&self) -> bool {
        self.topics.is_empty()
    }

    pub fn subscribe(&mut self, ids: &[TopicId], watcher: &Arc<Notify>) {
        let now = Instant::now();
        for id in ids {
            let topic = self.topics.entry(*id).or_insert_with(|| Topic {
                complete_after: self.routed,
                revisions: VecDeque::new(),
                watchers: Vec::with_capacity(1),
                created: now,
                last_left: now,
            });
            topic.watchers.push(watcher.clone());
        }
    }

    pub fn unsubscribe(&mut self, ids: &[TopicId], watcher: &Arc<Notify>) {
        let now = Instant::now();
        for id in ids {
            let Some(topic) = self.topics.get_mut(id) else {
                continue;
            };
            topic.watchers.retain(|other| !Arc::ptr_eq(other, watcher));
            topic.last_left = now;
            if topic.watchers.is_empty() && now - topic.created < MIN_AGE_TO_LINGER {
                self.topics.remove(id);
            }
        }
    }

    /// Adds the event at `revision` to its topics. `ids` names the topics of the object before and
    /// after the change. A topic that does not exist has no watchers, and is skipped.
    pub fn route(
        &mut self,
        revision: Revision,
        ids: [Option<TopicId>; 2],
        evicted_up_to: Revision,
    ) {
        if revision <= self.routed {
            return;
        }
        self.routed = revision;
        for id in ids.into_iter().flatten() {
            if let Some(topic) = self.topics.get_mut(&id) {
                topic.evict(evicted_up_to);
                topic.revisions.push_back(revision);
                self.topics_to_wake.push(id);
            }
        }
    }

    /// Advances to `revision` without routing the events up to it. The watchers must read
    /// those events from the ring, or end with 410 Gone.
    pub fn skip_to(&mut self, revision: Revision) {
        self.routed = revision;
        for (id, topic) in &mut self.topics {
            topic.revisions.clear();
            topic.complete_after = revision;
            self.topics_to_wake.push(*id);
        }
    }

    /// Marks the topics `ids` so that their watchers are woken.
    pub fn touch(&mut self, ids: &[TopicId]) {
        self.topics_to_wake.extend(ids);
    }

    /// Collects the watchers of the topics that changed since the last call.
    pub fn take_woken(&mut self, into: &mut Vec<Arc<Notify>>) {
        self.topics_to_wake.sort_unstable();
        self.topics_to_wake.dedup();
        for id in self.topics_to_wake.drain(..) {
            if let Some(topic) = self.topics.get(&id) {
                into.extend(topic.watchers.iter().cloned());
            }
        }
    }

    /// Drops the revisions that the ring has evicted, and the topics that have had no watcher for
    /// `LINGER`.
    pub fn expire(&mut self, now: Instant, evicted_up_to: Revision) {
        self.topics.retain(|_, topic| {
            topic.evict(evicted_up_to);
            topic.revisions.shrink_to(topic.revisions.len() * 2);
            !topic.watchers.is_empty() || now.saturating_duration_since(topic.last_left) < LINGER
        });
    }

    /// The revision after which each of the topics `ids` lists all of its events.
    pub fn floor(&self, ids: &[TopicId]) -> Revision {
        let topics = ids.iter().filter_map(|id| self.topics.get(id));
        topics
            .map(|topic| topic.complete_after)
            .max()
            .unwrap_or(self.routed)
    }

    /// The first revision after `after` in any of the topics `ids`.
    pub fn next(&self, ids: &[TopicId], after: Revision) -> Option<Revision> {
        let next_in_topic = |id: &TopicId| {
            let revisions = &self.topics.get(id)?.revisions;
            revisions.get(revisions.partition_point(|revision| *revision <= after))
        };
        ids.iter().filter_map(next_in_topic).min().copied()
    }
}
