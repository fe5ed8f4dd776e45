//! Coalesces the writes of busy watches under sustained fan-out (ADR 86).
//!
//! A write costs a wake, a TLS record and a system call, however few events it carries. While the server's watches write often, one
//! that keeps writing waits for the end of the current *tick*, and then sends all its events at once. An event after silence never waits.
//!
//! A *joint commit* commits several clients' writes together, which happens under load, and makes the next tick long. Events that
//! are committed one at a time get a tick that is only as long as their fan-out takes.
//!
//! ```text
//! 10 watches, one event each millisecond: no event waits
//! 100 watches, five events each millisecond: a watch writes every 10 ms
//! ```

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The most that an event is delayed.
const LONGEST_TICK: Duration = Duration::from_millis(10);
/// The resolution of timers. Nothing waits for a shorter tick.
const SHORTEST_TICK: Duration = Duration::from_millis(1);
/// The approximate CPU time of a write. Without joint commits, a tick lasts this long for each write of the previous tick.
const WRITE_TIME: Duration = Duration::from_micros(20);
/// A tick that has a joint commit and more writes than this, over all watches, makes the next tick the longest.
const BUSY_WRITES: u32 = 32;

/// Each watch has its own clone, and all clones of a server share the current tick.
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
    /// Whether watches wait for the end of this tick. Otherwise it only counts their writes.
    delays_writes: bool,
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
        let delays_writes = is_adjacent && hold >= SHORTEST_TICK;
        Tick {
            end: Some(
                now + if delays_writes {
                    hold
                } else {
                    2 * SHORTEST_TICK
                },
            ),
            delays_writes,
            ..Tick::default()
        }
    }
}

impl Coalescer {
    /// Notes an event for the next write. Events that were committed together have the same time.
    pub(crate) fn record_event(&mut self, committed: Instant) {
        self.saw_joint_commit |= self.last_commit.replace(committed) == Some(committed);
    }

    /// Counts a write that sent all of the watch's pending events. Returns the time before which it should not poll for more, if
    /// any.
    pub(crate) fn wrote(&mut self, now: Instant) -> Option<Instant> {
        let last_write = self.last_write.replace(now);
        let is_sustained = last_write.is_some_and(|last| now - last < 2 * LONGEST_TICK);
        let mut tick = self.tick.lock();
        if tick.end.is_none_or(|end| end <= now) {
            *tick = tick.next(now);
        }
        tick.writes += 1;
        tick.saw_joint_commit |= std::mem::take(&mut self.saw_joint_commit);
        tick.end.filter(|_| is_sustained && tick.delays_writes)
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
