//! The *signing time*, from which a server computes the expiry of the cluster's own certificates
//! (docs/adr/048). It is the wall clock's time, unless that clock went backwards. In that case the
//! signing time continues from the latest trusted time, so that new certificates do not expire too
//! early:
//!
//! ```text
//! real time       wall clock     signing time
//! 1 May, 12:00    1 May, 12:00   1 May, 12:00
//! 1 May, 13:00    1 March        1 May, 13:00   the clock was set back, and is not trusted
//! 2 May, 13:00    2 March        2 March        after a day, the clock is trusted again
//! ```
//!
//! Never use the signing time to verify a certificate. If the clock was once wrongly ahead, valid
//! certificates would seem to have expired, and users would be locked out.

use caravel_api::clock;
use caravel_host::PerHost;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

const DAY: Duration = Duration::from_secs(86_400);
/// 1 January 2025, before the first release.
const EARLIEST: Duration = Duration::from_secs(1_735_689_600);
/// A clock that went backwards is trusted again after this long, because the later time may have
/// been the wrong one.
const TRUST_AGAIN_AFTER: Duration = DAY;

/// The latest trusted time, and when it was seen.
static LATEST: PerHost<Mutex<(SystemTime, Instant)>> =
    PerHost::new(|| Mutex::new((SystemTime::UNIX_EPOCH + EARLIEST, Instant::now())));

pub fn now() -> SystemTime {
    observe(clock::trusted())
}

/// Records a reading of the wall clock, taken by this process or stored by an earlier one, and
/// returns the signing time.
pub fn observe(time: SystemTime) -> SystemTime {
    let mut latest = LATEST.lock().unwrap_or_else(PoisonError::into_inner);
    let (trusted_time, seen_at) = *latest;
    let age = seen_at.elapsed();
    if !is_trusted(time, trusted_time, age) {
        return trusted_time + age;
    }
    *latest = (time, Instant::now());
    time
}

/// Sets the signing time back to `time`, after a wrong clock has pushed it into the future. The
/// caller checks that a majority of the servers confirms `time`.
pub fn reset(time: SystemTime) {
    *LATEST.lock().unwrap_or_else(PoisonError::into_inner) = (time, Instant::now());
}

/// Whether the wall clock is more than a day behind the signing time.
pub fn clock_is_behind() -> bool {
    now() > clock::trusted() + DAY
}

/// Whether one of the server's own certificates, issued at `issued`, is due for renewal.
pub fn is_due(issued: SystemTime) -> bool {
    is_due_at(issued, now())
}

/// A certificate is due for renewal at half its lifetime. During the remaining six months it still
/// works in copied kubeconfigs, and for clients whose clock is ahead. A certificate is also due if
/// it was issued more than a day in the future.
fn is_due_at(issued: SystemTime, now: SystemTime) -> bool {
    now >= issued + crate::certificate::LEAF_VALIDITY / 2 || issued > now + DAY
}

/// Whether `time` is before 2025, which shows that a clock is not set.
pub fn is_impossible(time: SystemTime) -> bool {
    time < SystemTime::UNIX_EPOCH + EARLIEST
}

/// Whether to accept the clock reading `time`. `latest` is the latest trusted time, which was seen
/// `age` ago.
fn is_trusted(time: SystemTime, latest: SystemTime, age: Duration) -> bool {
    time >= latest || (age >= TRUST_AGAIN_AFTER && !is_impossible(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: u32) -> SystemTime {
        SystemTime::UNIX_EPOCH + DAY * number
    }

    #[test]
    fn a_clock_that_went_back_is_trusted_after_a_day_unless_it_is_before_the_first_release() {
        // Times are in days since 1970. The latest trusted time is day 25,000, and was seen
        // `days_since` days ago.
        for (time, days_since, trusted) in [
            (25_000, 0, true),
            (30_000, 0, true),
            (24_000, 0, false),
            (24_000, 1, true),
            (1, 400, false),
        ] {
            let found = is_trusted(day(time), day(25_000), DAY * days_since);
            assert_eq!(found, trusted, "{time} {days_since}");
        }
    }

    #[test]
    fn a_certificate_is_due_at_half_its_life_or_if_it_is_from_the_future() {
        // The certificate was issued on day 1000, and is valid for a year.
        for (now, due) in [
            // It was issued more than a day in the future.
            (998, true),
            (999, false),
            (1182, false),
            // Half of the year has passed.
            (1183, true),
            (9000, true),
        ] {
            assert_eq!(is_due_at(day(1000), day(now)), due, "{now}");
        }
    }
}
