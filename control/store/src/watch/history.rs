//! The recent events of one kind, in the order of their revisions.
//!
//! An event's *frames* are its cached encodings, which all watchers share.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{KeyRange, Revision};
use tokio::time::Instant;

use super::Gone;
use crate::watch::event::Event;

/// A read is limited in bytes. Each event that it skips counts as this many bytes, so that it
/// cannot scan for long.
const SKIPPED_COST: usize = 512;
/// An event's frames are freed at this age. By then, all watchers that keep up have sent the event.
const FRAME_AGE: Duration = Duration::from_secs(5);

pub(super) struct History {
    /// Each event with a copy of its revision, so that a binary search need not dereference the
    /// events.
    events: VecDeque<(Revision, Arc<Event>)>,
    /// The sum of the events' estimated memory.
    pub bytes: usize,
    /// The bytes of the replaced and deleted objects that these events keep in memory.
    pub old_version_bytes: usize,
    /// Events up to this revision may have been evicted.
    pub floor: Revision,
    /// The cached frames of the events up to this revision have been freed.
    released: Revision,
}

impl History {
    pub fn new(floor: Revision) -> Self {
        History {
            events: VecDeque::new(),
            bytes: 0,
            old_version_bytes: 0,
            floor,
            released: floor,
        }
    }

    pub fn newest(&self) -> Revision {
        self.events
            .back()
            .map_or(self.floor, |(revision, _)| *revision)
    }

    pub fn get(&self, revision: Revision) -> Option<&Arc<Event>> {
        let position = self
            .events
            .binary_search_by_key(&revision, |(stored, _)| *stored);
        Some(&self.events[position.ok()?].1)
    }

    fn after(&self, revision: Revision) -> impl Iterator<Item = &Arc<Event>> {
        let first = self
            .events
            .partition_point(|(stored, _)| *stored <= revision);
        self.events.range(first..).map(|(_, event)| event)
    }

    pub fn push(&mut self, event: Arc<Event>) {
        debug_assert!(
            event.revision > self.newest(),
            "a ring's revisions rise from its floor"
        );
        self.bytes += event.cost();
        self.old_version_bytes += event.old_version_bytes();
        self.events.push_back((event.revision, event));
    }

    /// Evicts the oldest events until the history has at most `limit` bytes, and returns them. It
    /// evicts at most `max_events`, and stops at the first event for which `is_spared` is true.
    pub fn trim(
        &mut self,
        limit: usize,
        max_events: usize,
        is_spared: impl Fn(&Event) -> bool,
    ) -> Vec<Arc<Event>> {
        let mut evicted = Vec::new();
        while self.bytes > limit && evicted.len() < max_events && !is_spared(&self.events[0].1) {
            evicted.extend(self.pop());
        }
        evicted
    }

    /// Evicts the events that are older than `age`.
    pub fn expire(&mut self, now: Instant, age: Duration) {
        while self
            .events
            .front()
            .is_some_and(|(_, oldest)| now - oldest.seen > age)
        {
            self.pop();
        }
        self.events.shrink_to(2 * self.events.len());
    }

    pub fn release_frames(&mut self, now: Instant) {
        let mut released = self.released;
        for event in self
            .after(released)
            .take_while(|event| now - event.seen >= FRAME_AGE)
        {
            event.release_frames();
            released = event.revision;
        }
        self.released = released;
    }

    fn pop(&mut self) -> Option<Arc<Event>> {
        let (revision, event) = self.events.pop_front()?;
        self.bytes -= event.cost();
        self.old_version_bytes -= event.old_version_bytes();
        self.floor = revision;
        Some(event)
    }

    /// Collects the events whose keys are in `range` and whose revisions are in `(after, until]`.
    /// Stops once they cost `max_bytes`. Returns the revision that was reached, or `Gone` if some
    /// of the events may have been evicted.
    pub fn read(
        &self,
        range: &KeyRange,
        after: Revision,
        until: Revision,
        max_bytes: usize,
        into: &mut impl Extend<Arc<Event>>,
    ) -> Result<Revision, Gone> {
        if after < self.floor {
            return Err(Gone);
        }
        let mut last = after;
        let mut cost = 0usize;
        for event in self.after(after) {
            if event.revision > until {
                break;
            }
            if cost >= max_bytes {
                return Ok(last);
            }
            last = event.revision;
            if range.contains(&event.entry.key) {
                cost = cost.saturating_add(event.cost());
                into.extend([event.clone()]);
            } else {
                cost = cost.saturating_add(SKIPPED_COST);
            }
        }
        Ok(until.max(after))
    }
}
