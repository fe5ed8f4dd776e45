//! The time limit of one scheduling attempt. A tenant chooses the number of its pod's terms, constraints and selectors.
//!
//! Loops over them, and over nodes, stop once it has passed. Their results are then incomplete, and the attempt discards them.

use std::time::{Duration, Instant};

/// A debug build is several times slower.
const ATTEMPT: Duration = Duration::from_secs(if cfg!(debug_assertions) { 20 } else { 2 });

/// The default never passes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Deadline(pub Option<Instant>);

impl Deadline {
    pub fn for_attempt() -> Deadline {
        Deadline(Some(Instant::now() + ATTEMPT))
    }

    pub fn has_passed(self) -> bool {
        self.0.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// As [`Self::limit`], for steps that usually cost less than reading the clock, so it is read at every eighth.
    pub fn limit_nodes<I: IntoIterator>(self, nodes: I) -> impl Iterator<Item = I::Item> {
        let nodes = nodes.into_iter().enumerate();
        nodes
            .take_while(move |(index, _)| index % 8 != 0 || !self.has_passed())
            .map(|(_, node)| node)
    }

    /// The items that are reached in time.
    pub fn limit<I: IntoIterator>(self, items: I) -> impl Iterator<Item = I::Item> {
        items.into_iter().take_while(move |_| !self.has_passed())
    }
}
