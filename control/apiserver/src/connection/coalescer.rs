//! Coalesces the writes of busy watches under sustained fan-out (ADR 86).
//!
//! A write costs a wake, a TLS record and a system call, however few events it carries. While the server's watches write often, one
//! that keeps writing waits for the next tick, and then sends all its events at once. An event after silence never waits.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The most that an event is delayed.
const TICK: Duration = Duration::from_millis(10);
/// With more writes of all watches in a tick, the server is busy for that tick and the next.
const BUSY_WRITES: usize = 32;

/// Each watch has a clone of the server's.
#[derive(Clone, Default)]
pub(crate) struct Coalescer {
    tick: Arc<Mutex<Tick>>,
    last_write: Option<Instant>,
}

#[derive(Default)]
struct Tick {
    end: Option<Instant>,
    writes: usize,
    follows_busy: bool,
}

impl Coalescer {
    /// Counts a write that left the watch without events. Returns until when it should not look for more.
    pub(crate) fn wrote(&mut self, now: Instant) -> Option<Instant> {
        let is_sustained = self
            .last_write
            .replace(now)
            .is_some_and(|last| now - last < 2 * TICK);
        let mut tick = self.tick.lock();
        if tick.end.is_none_or(|end| end <= now) {
            let is_adjacent = tick.end.is_some_and(|end| now - end < TICK);
            *tick = Tick {
                end: Some(now + TICK),
                writes: 0,
                follows_busy: is_adjacent && tick.writes > BUSY_WRITES,
            };
        }
        tick.writes += 1;
        let is_busy = tick.follows_busy || tick.writes > BUSY_WRITES;
        tick.end.filter(|_| is_sustained && is_busy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sustained_fan_out_is_coalesced() {
        // Watches, milliseconds between 100 events, and the writes of each watch.
        for (watches, interval, expected) in [
            (1, 1, 100),
            (3, 1, 100),
            (100, 10, 100),
            (1000, 50, 100),
            (100, 1, 11),
            (1000, 2, 21),
        ] {
            let mut all = vec![(Coalescer::default(), None); watches];
            let start = Instant::now();
            let mut writes = 0;
            for event in 0..100 {
                let now = start + Duration::from_millis(event * interval);
                for (watch, held) in &mut all {
                    if held.is_none_or(|until| until <= now) {
                        writes += 1;
                        *held = watch.wrote(now);
                        assert!(held.is_none_or(|until| until <= now + TICK));
                    }
                }
            }
            assert_eq!(
                writes / watches,
                expected,
                "{watches} watches, {interval} ms"
            );
        }
    }

    #[test]
    fn a_quiet_watch_is_not_held_on_a_busy_server() {
        let mut quiet = Coalescer::default();
        let mut busy = quiet.clone();
        for second in 0..3 {
            let now = Instant::now() + Duration::from_secs(second);
            assert!((0..100).any(|_| busy.wrote(now).is_some()));
            assert_eq!(quiet.wrote(now), None);
        }
    }
}
