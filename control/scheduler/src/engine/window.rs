//! Limits how many of the scheduler's writes are in flight. This module does no I/O.
//!
//! A write that takes longer than [`STALLED_AFTER`], for example because of a slow webhook, is
//! *stalled*. It no longer counts against the limit on recent writes, so that other pods are still
//! bound.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The limit on recent writes in flight. The store batches concurrent writes into one flush.
const MAX_RECENT: usize = 128;
/// The limit on all writes in flight, including stalled ones.
const MAX_TOTAL: usize = 8192;
const STALLED_AFTER: Duration = Duration::from_millis(500);

pub(crate) struct Window<Id> {
    /// The most recently started writes, oldest first.
    recent: VecDeque<(Id, Instant)>,
    /// The number of writes in flight.
    total: usize,
}

impl<Id: PartialEq> Window<Id> {
    pub fn new() -> Self {
        Self {
            recent: VecDeque::new(),
            total: 0,
        }
    }

    pub fn is_full(&self, now: Instant) -> bool {
        self.total >= MAX_TOTAL || self.opens_at().is_some_and(|at| now < at)
    }

    /// If the limit on recent writes is reached, returns the time at which the oldest of them
    /// becomes stalled and makes room for another. `None` if that limit is not reached, or if the
    /// total limit is reached too.
    pub fn opens_at(&self) -> Option<Instant> {
        let (_, oldest) = self.recent.front()?;
        if self.recent.len() < MAX_RECENT || self.total >= MAX_TOTAL {
            return None;
        }
        Some(*oldest + STALLED_AFTER)
    }

    /// Records the start of a write. The window must not be full.
    pub fn start(&mut self, id: Id, now: Instant) {
        if self.recent.len() >= MAX_RECENT {
            // The oldest write has stalled, or the window would be full.
            self.recent.pop_front();
        }
        self.recent.push_back((id, now));
        self.total += 1;
    }

    pub fn finish(&mut self, id: &Id) {
        self.recent.retain(|(other, _)| other != id);
        self.total -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_scheduler_writes_do_not_block_new_writes_until_a_hard_limit() {
        let (mut window, mut now, mut started) = (Window::new(), Instant::now(), 0);
        // Starts writes until the window is full, and returns how many were started in the test.
        let mut fill = |window: &mut Window<usize>, now| {
            while !window.is_full(now) {
                window.start(started, now);
                started += 1;
            }
            started
        };
        assert_eq!(fill(&mut window, now), MAX_RECENT);
        // A finished write makes room for one more. It adds 1 to all counts below.
        let any_recent_write = 7;
        window.finish(&any_recent_write);
        assert_eq!(fill(&mut window, now), MAX_RECENT + 1);
        // All writes so far stall at the same time.
        now = window.opens_at().unwrap();
        assert_eq!(fill(&mut window, now), 2 * MAX_RECENT + 1);
        while let Some(at) = window.opens_at() {
            now = at;
            fill(&mut window, now);
        }
        assert_eq!(fill(&mut window, now + STALLED_AFTER), MAX_TOTAL + 1);
        // At the total limit, waiting does not help, but finishing a stalled write does.
        let oldest_write = 0;
        window.finish(&oldest_write);
        assert!(!window.is_full(now + STALLED_AFTER));
    }
}
