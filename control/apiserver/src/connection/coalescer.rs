//! Coalesces the writes of busy watches under sustained fan-out (ADR 86).
//!
//! A write costs a wake, a TLS record and a system call, however few events it carries. While the server's watches write often, one
//! that keeps writing waits for the end of the current *tick*, and then sends all its events at once. An event after silence never waits.
//!
//! A tick is long under load, when several clients' writes are committed together. Events that are committed one at a time get a tick
//! that is only as long as their fan-out takes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The most that an event is delayed.
const LONGEST_TICK: Duration = Duration::from_millis(10);
/// Timers are no finer, so nothing waits for a shorter tick.
const SHORTEST_TICK: Duration = Duration::from_millis(1);
/// About the CPU time of a write. A tick of lone events lasts this long for each write of the tick before.
const WRITE_TIME: Duration = Duration::from_micros(20);
/// With more writes of all watches in a tick, events that are committed together make the next one long.
const BUSY_WRITES: u32 = 32;

/// Each watch has a clone of the server's.
#[derive(Clone, Default)]
pub(crate) struct Coalescer {
    tick: Arc<Mutex<Tick>>,
    last_write: Option<Instant>,
    last_commit: Option<Instant>,
    saw_joint_commit: bool,
}

#[derive(Default)]
struct Tick {
    end: Option<Instant>,
    /// Otherwise the tick only counts the writes.
    holds: bool,
    writes: u32,
    saw_joint_commit: bool,
}

impl Tick {
    fn next(&self, now: Instant) -> Tick {
        let is_adjacent = self.end.is_some_and(|end| now - end < LONGEST_TICK);
        let hold = if self.saw_joint_commit && self.writes > BUSY_WRITES {
            LONGEST_TICK
        } else {
            LONGEST_TICK.min(WRITE_TIME * self.writes)
        };
        let holds = is_adjacent && hold >= SHORTEST_TICK;
        Tick {
            end: Some(now + if holds { hold } else { 2 * SHORTEST_TICK }),
            holds,
            ..Tick::default()
        }
    }
}

impl Coalescer {
    /// Notes an event for the next write. Events that were committed together have the same time.
    pub(crate) fn record_event(&mut self, committed: Instant) {
        self.saw_joint_commit |= self.last_commit.replace(committed) == Some(committed);
    }

    /// Counts a write that left the watch without events. Returns until when it should not look for more.
    pub(crate) fn wrote(&mut self, now: Instant) -> Option<Instant> {
        let last_write = self.last_write.replace(now);
        let is_sustained = last_write.is_some_and(|last| now - last < 2 * LONGEST_TICK);
        let mut tick = self.tick.lock();
        if tick.end.is_none_or(|end| end <= now) {
            *tick = tick.next(now);
        }
        tick.writes += 1;
        tick.saw_joint_commit |= std::mem::take(&mut self.saw_joint_commit);
        tick.end.filter(|_| is_sustained && tick.holds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_wait_only_as_long_as_the_load_requires() {
        // Watches, milliseconds between commits, the events of a commit, and the longest wait of an event in the steady state.
        for (watches, interval, together, expected) in [
            (1, 1, 1, 0),
            (10, 1, 1, 0),
            (3, 1, 5, 0),
            (100, 5, 1, 0),
            (1000, 50, 5, 0),
            (100, 1, 1, 1),
            (300, 1, 1, 5),
            (1000, 1, 1, 9),
            (100, 1, 5, 9),
        ] {
            let mut all = vec![(Coalescer::default(), None); watches];
            let start = Instant::now();
            let mut longest = Duration::ZERO;
            for commit in 0..100 {
                let now = start + Duration::from_millis(commit * interval);
                for (watch, held) in &mut all {
                    (0..together).for_each(|_| watch.record_event(now));
                    match held.filter(|until| *until > now) {
                        Some(until) if commit > 50 => longest = longest.max(until - now),
                        Some(_) => {}
                        None => *held = watch.wrote(now),
                    }
                }
            }
            let case = format!("{watches} watches, {together} events each {interval} ms");
            assert_eq!(longest, Duration::from_millis(expected), "{case}");
        }
    }

    #[test]
    fn a_quiet_watch_is_not_held_on_a_busy_server() {
        let mut quiet = Coalescer::default();
        let mut busy = quiet.clone();
        for second in 0..3 {
            let mut now = Instant::now() + Duration::from_secs(second);
            assert!((0..1000).any(|_| {
                now += Duration::from_micros(10);
                busy.wrote(now).is_some()
            }));
            assert_eq!(quiet.wrote(now), None);
        }
    }
}
