//! The time limit of one attempt to schedule a pod. The limit is needed because a pod can have any
//! number of affinity terms, constraints and selectors, and so could keep the scheduler busy for a
//! very long time.
//!
//! The loops over those rules and over the nodes stop once the deadline has passed. Their results
//! are then incomplete, and the attempt discards them.

use std::time::{Duration, Instant};

/// The limit is higher in a debug build, which is several times slower.
const ATTEMPT_TIME_LIMIT: Duration =
    Duration::from_secs(if cfg!(debug_assertions) { 20 } else { 2 });

/// The time at which an attempt is aborted. The default, `None`, never passes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Deadline(pub Option<Instant>);

impl Deadline {
    pub fn for_attempt() -> Deadline {
        Deadline(Some(Instant::now() + ATTEMPT_TIME_LIMIT))
    }

    pub fn has_passed(self) -> bool {
        self.0.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Like [`Self::until_expired`], but reads the clock only at every eighth item. Use it where
    /// processing an item costs less than reading the clock.
    pub fn batched_until_expired<I: IntoIterator>(self, nodes: I) -> impl Iterator<Item = I::Item> {
        let nodes = nodes.into_iter().enumerate();
        nodes
            .take_while(move |(index, _)| index % 8 != 0 || !self.has_passed())
            .map(|(_, node)| node)
    }

    /// Yields the items until the deadline has passed.
    pub fn until_expired<I: IntoIterator>(self, items: I) -> impl Iterator<Item = I::Item> {
        items.into_iter().take_while(move |_| !self.has_passed())
    }
}
