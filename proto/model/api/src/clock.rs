//! The wall clock: what this program takes for the time of day. Whoever decides by it reads it here.
//!
//! Only as good as the machine's: it may jump, and differ between machines. Nothing about consensus, leases or deadlines may
//! rest on it. A server overrules a wrong one with [`expect`] (docs/adr/058).
//!
//! Tests move it by a file that `CARAVEL_TEST_CLOCK` names, with seconds to add; the machine's is never set.

use std::path::PathBuf;
use std::sync::{OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;

/// Clocks that differ by no more than this agree. It is also the leeway for a token's start.
pub const TOLERANCE: Duration = Duration::from_secs(60);

static EXPECTED: RwLock<Option<Reading>> = RwLock::new(None);

/// A time of day, carried forward by the monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    time: SystemTime,
    at: Instant,
}

impl Reading {
    pub fn new(time: SystemTime) -> Self {
        let at = Instant::now();
        Self { time, at }
    }

    /// What the clock would show now if nobody had set it.
    pub fn now(&self) -> SystemTime {
        self.time + self.at.elapsed()
    }
}

/// The time of day.
pub fn now() -> Timestamp {
    Timestamp::try_from(system()).unwrap_or(Timestamp::MAX)
}

/// The same for those that reckon in the system's type.
pub fn system() -> SystemTime {
    let expected = *EXPECTED.read().unwrap_or_else(PoisonError::into_inner);
    checked(machine(), expected.map(|reading| reading.now()))
}

/// This machine's clock, even if it is known to be wrong.
pub fn machine() -> SystemTime {
    moved(SystemTime::now(), offset())
}

/// Says that it is `time`. From now on, the machine's clock is used only while it agrees.
pub fn expect(time: SystemTime) {
    *EXPECTED.write().unwrap_or_else(PoisonError::into_inner) = Some(Reading::new(time));
}

pub fn distance(one: SystemTime, other: SystemTime) -> Duration {
    let ahead = one.duration_since(other);
    ahead.unwrap_or_else(|behind| behind.duration())
}

pub fn agree(one: SystemTime, other: SystemTime) -> bool {
    distance(one, other) <= TOLERANCE
}

fn checked(machine: SystemTime, expected: Option<SystemTime>) -> SystemTime {
    expected
        .filter(|expected| !agree(*expected, machine))
        .unwrap_or(machine)
}

fn moved(time: SystemTime, seconds: i64) -> SystemTime {
    let by = Duration::from_secs(seconds.unsigned_abs());
    let moved = if seconds < 0 {
        time.checked_sub(by)
    } else {
        time.checked_add(by)
    };
    moved.unwrap_or(time)
}

/// Seconds, as the test's file says now.
fn offset() -> i64 {
    static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
    let file = FILE.get_or_init(|| std::env::var_os("CARAVEL_TEST_CLOCK").map(PathBuf::from));
    let text = file
        .as_ref()
        .and_then(|file| std::fs::read_to_string(file).ok());
    text.and_then(|text| text.trim().parse().ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_is_overruled_only_if_it_disagrees() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (machine, expected, used) in [
            (5, None, 5),
            (1060, Some(1000), 1060),
            (940, Some(1000), 940),
            (1061, Some(1000), 1000),
            (5, Some(1000), 1000),
        ] {
            assert_eq!(checked(at(machine), expected.map(at)), at(used));
        }
    }

    #[test]
    fn it_can_be_moved_either_way() {
        let noon = SystemTime::UNIX_EPOCH + Duration::from_secs(43_200);
        let seconds = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH)
                .unwrap()
                .as_secs()
        };
        assert_eq!(seconds(moved(noon, 3600)), 46_800);
        assert_eq!(seconds(moved(noon, -3600)), 39_600);
        assert_eq!(moved(noon, 0), noon);
        assert!(now() > "2024-01-01T00:00:00Z".parse().unwrap());
    }
}
