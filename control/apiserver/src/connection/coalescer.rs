//! Batches the events of busy watches into fewer socket writes (ADR 86).
//!
//! Each write costs a task wake-up, a TLS record and a system call, however few events it carries.
//! So time is divided into *ticks*, which all watches of a server share. If the last tick had many
//! writes, a watch that has just written waits for the end of the current tick, and then sends all
//! its new events at once. A watch that was quiet never waits.
//!
//! The more writes a tick had, the longer the next tick lasts: 20 µs for each write, up to 10 ms.
//!
//! ```text
//! 10 watches, one event each millisecond: no event waits
//! 100 watches, five events each millisecond: each watch writes once every 10 ms
//! ```

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The most that an event is delayed.
const LONGEST_TICK: Duration = Duration::from_millis(10);
/// The resolution of timers. If a tick would be shorter than this, it delays no write.
const SHORTEST_TICK: Duration = Duration::from_millis(1);
/// The duration of a tick that delays no write. It only counts writes, to notice a rising load.
const COUNTING_TICK: Duration = Duration::from_millis(2);
/// The approximate CPU time of a write. A tick with 100 writes is followed by a tick of 2 ms.
const WRITE_TIME: Duration = Duration::from_micros(20);
/// A *joint commit* is a datastore commit with the changes of several clients, and is a sign of
/// high load. After a tick with a joint commit and more than this many writes, the next tick lasts
/// `LONGEST_TICK`.
const BUSY_WRITES: u32 = 32;

/// Each watch has its own clone, and all clones of a server share the current tick.
#[derive(Clone, Default)]
pub(crate) struct Coalescer {
    tick: Arc<Mutex<Tick>>,
    last_write: Option<Instant>,
    /// The commit time of this watch's latest event.
    last_commit: Option<Instant>,
    /// Whether this watch has seen a joint commit since its last write.
    saw_joint_commit: bool,
}

#[derive(Default)]
struct Tick {
    end: Option<Instant>,
    /// Whether watches wait for the end of this tick. Otherwise the tick only counts their writes.
    delays_writes: bool,
    writes: u32,
    saw_joint_commit: bool,
}

impl Tick {
    /// The tick that follows this one. It is started by the first write after this tick's end,
    /// which happens at `now`.
    fn next(&self, now: Instant) -> Tick {
        // If this tick ended long ago, its count of writes says nothing about the current load.
        let follows_closely = self.end.is_some_and(|end| now - end < LONGEST_TICK);
        let batching_period = if self.saw_joint_commit && self.writes > BUSY_WRITES {
            LONGEST_TICK
        } else {
            LONGEST_TICK.min(WRITE_TIME * self.writes)
        };
        let delays_writes = follows_closely && batching_period >= SHORTEST_TICK;
        let duration = if delays_writes {
            batching_period
        } else {
            COUNTING_TICK
        };
        Tick {
            end: Some(now + duration),
            delays_writes,
            ..Tick::default()
        }
    }
}

impl Coalescer {
    /// Records an event that the next write will send. `committed` is the time of its commit, so
    /// two events with the same time come from a joint commit.
    pub(crate) fn record_event(&mut self, committed: Instant) {
        if self.last_commit == Some(committed) {
            self.saw_joint_commit = true;
        }
        self.last_commit = Some(committed);
    }

    /// Counts a write that sent all of the watch's pending events. If the watch should now pause,
    /// returns the time at which it may poll for more events.
    pub(crate) fn wrote(&mut self, now: Instant) -> Option<Instant> {
        let last_write = self.last_write.replace(now);
        // A watch whose previous write was 20 ms ago or more counts as quiet, and does not pause.
        let is_sustained = last_write.is_some_and(|last| now - last < 2 * LONGEST_TICK);
        let mut tick = self.tick.lock();
        if tick.end.is_none_or(|end| end <= now) {
            *tick = tick.next(now);
        }
        tick.writes += 1;
        tick.saw_joint_commit |= self.saw_joint_commit;
        self.saw_joint_commit = false;
        if is_sustained && tick.delays_writes {
            tick.end
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_wait_only_as_long_as_the_load_requires() {
        // Each case has the number of watches, the milliseconds between commits, the number of
        // events in a commit, and the longest wait of an event in the steady state, in
        // milliseconds.
        for (watches, interval, events_per_commit, expected) in [
            // There are too few writes to delay any.
            (1, 1, 1, 0),
            (10, 1, 1, 0),
            (3, 1, 5, 0),
            // The next commit comes only after the tick has ended.
            (100, 5, 1, 0),
            (1000, 50, 5, 0),
            // Each watch writes once in a tick, so the ticks last 2, 6 and 10 ms. The first event
            // that must wait arrives 1 ms into the tick, and waits for the rest of the tick.
            (100, 1, 1, 1),
            (300, 1, 1, 5),
            (1000, 1, 1, 9),
            // Joint commits lead to `LONGEST_TICK` with fewer writes.
            (100, 1, 5, 9),
        ] {
            // The watches are clones of one `Coalescer`, and so share their ticks.
            let mut all = vec![(Coalescer::default(), None); watches];
            let start = Instant::now();
            let mut longest = Duration::ZERO;
            for commit in 0..100 {
                let now = start + Duration::from_millis(commit * interval);
                for (watch, paused_until) in &mut all {
                    (0..events_per_commit).for_each(|_| watch.record_event(now));
                    match paused_until.filter(|until| *until > now) {
                        // The first 50 commits only warm up, so their waits are not measured.
                        Some(until) if commit > 50 => longest = longest.max(until - now),
                        Some(_) => {}
                        None => *paused_until = watch.wrote(now),
                    }
                }
            }
            let case = format!("{watches} watches, {events_per_commit} events each {interval} ms");
            assert_eq!(longest, Duration::from_millis(expected), "{case}");
        }
    }

    #[test]
    fn a_quiet_watch_is_not_delayed_on_a_busy_server() {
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
