//! The wall clock.
//!
//! The wall clock may jump, and may differ between machines, so consensus, leases and deadlines
//! must not depend on it. If a server finds that its machine's clock is wrong, it sets the correct
//! time for this process with [`set_expected`] (docs/adr/058).
//!
//! In a build with test hooks, `CARAVEL_TEST_CLOCK` may name a file that contains a number of
//! seconds to add to the time. The machine's clock is never set.

use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime};

use jiff::Timestamp;

use crate::per_host::PerHost;

/// The largest difference at which two clocks agree. Also the leeway for a token's `nbf`.
pub const TOLERANCE: Duration = Duration::from_secs(60);

/// The time that [`set_expected`] has set. `PerHost` is a lazy static that has a separate value for each
/// host in a simulation.
static EXPECTED: PerHost<RwLock<Option<Reading>>> = PerHost::new(RwLock::default);

/// A wall-clock time that advances with the monotonic clock, and so never jumps.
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

    /// The recorded time plus the time that has elapsed since, whatever the machine's clock shows.
    pub fn now(&self) -> SystemTime {
        self.time + self.at.elapsed()
    }
}

/// The current time: the machine's clock, unless it disagrees with what [`set_expected`] set.
pub fn now() -> Timestamp {
    Timestamp::try_from(trusted()).unwrap_or(Timestamp::MAX)
}

/// [`now`] as a `SystemTime`.
pub fn trusted() -> SystemTime {
    let expected = *EXPECTED.read().unwrap_or_else(PoisonError::into_inner);
    trusted_time(machine(), expected.map(|reading| reading.now()))
}

/// This machine's clock, even if it is known to be wrong.
pub fn machine() -> SystemTime {
    #[cfg(any(test, feature = "test-hooks"))]
    if let Some(seconds) = test_offset() {
        return shifted(SystemTime::now(), seconds);
    }
    SystemTime::now()
}

/// [`machine`] as a `Timestamp`.
pub fn machine_now() -> Timestamp {
    Timestamp::try_from(machine()).unwrap_or(Timestamp::MAX)
}

/// The clock that the kernel stamps files with, for comparisons with file times. Only in tests does
/// it differ from [`machine`].
pub fn kernel() -> SystemTime {
    SystemTime::now()
}

/// Sets the expected time. From then on, the machine's clock is used only while it is within
/// [`TOLERANCE`] of the expected time, which keeps advancing.
pub fn set_expected(time: SystemTime) {
    *EXPECTED.write().unwrap_or_else(PoisonError::into_inner) = Some(Reading::new(time));
}

pub fn distance(one: SystemTime, other: SystemTime) -> Duration {
    let ahead = one.duration_since(other);
    ahead.unwrap_or_else(|behind| behind.duration())
}

pub fn agree(one: SystemTime, other: SystemTime) -> bool {
    distance(one, other) <= TOLERANCE
}

/// Returns the machine's time, unless it is further than [`TOLERANCE`] from the expected time.
fn trusted_time(machine: SystemTime, expected: Option<SystemTime>) -> SystemTime {
    expected
        .filter(|expected| !agree(*expected, machine))
        .unwrap_or(machine)
}

#[cfg(any(test, feature = "test-hooks"))]
fn shifted(time: SystemTime, seconds: i64) -> SystemTime {
    let offset = Duration::from_secs(seconds.unsigned_abs());
    let result = if seconds < 0 {
        time.checked_sub(offset)
    } else {
        time.checked_add(offset)
    };
    result.unwrap_or(time)
}

#[cfg(any(test, feature = "test-hooks"))]
fn test_offset() -> Option<i64> {
    use std::ffi::OsString;
    use std::sync::LazyLock;

    static FILE: LazyLock<Option<OsString>> =
        LazyLock::new(|| std::env::var_os("CARAVEL_TEST_CLOCK"));
    let text = std::fs::read_to_string(FILE.as_ref()?).ok()?;
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_clock_is_used_unless_it_is_far_from_the_expected_time() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        // The columns are the machine's clock, the time set with `set_expected`, and the result.
        for (machine, expected, used) in [
            (5, None, 5),
            (1060, Some(1000), 1060),
            (940, Some(1000), 940),
            (1061, Some(1000), 1000),
            (5, Some(1000), 1000),
        ] {
            assert_eq!(trusted_time(at(machine), expected.map(at)), at(used));
        }
    }

    #[test]
    fn the_test_clock_moves_in_both_directions() {
        let noon = SystemTime::UNIX_EPOCH + Duration::from_secs(43_200);
        let seconds = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH)
                .unwrap()
                .as_secs()
        };
        assert_eq!(seconds(shifted(noon, 3600)), 46_800);
        assert_eq!(seconds(shifted(noon, -3600)), 39_600);
        assert_eq!(shifted(noon, 0), noon);
        assert!(now() > "2024-01-01T00:00:00Z".parse().unwrap());
    }
}
