//! Time as the API writes it: whole seconds (`metav1.Time`) or microseconds (`metav1.MicroTime`),
//! always UTC.
//!
//! Control plane code reads [`now`]. If a server finds that its machine's [`clock`] is wrong,
//! [`now`] is corrected to agree with the other servers. Node code reads the uncorrected [`local`]
//! and [`now_micro`], even in a server's process. That is because node code compares times with
//! timestamps from container shims, which are separate processes that read the machine's clock.

use crate::clock;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};

/// The current time, truncated to seconds like `metadata.creationTimestamp`.
pub fn now() -> Timestamp {
    seconds(clock::now())
}

/// This machine's uncorrected time, truncated to seconds.
pub fn local() -> Timestamp {
    seconds(now_micro())
}

/// This machine's uncorrected time, truncated to microseconds like a Lease's `renewTime`.
pub fn now_micro() -> Timestamp {
    let now = clock::machine_now();
    Timestamp::from_microsecond(now.as_microsecond()).unwrap_or(now)
}

/// Truncates to whole seconds.
pub fn seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

/// `2026-01-02T03:04:05Z`
pub fn rfc3339(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// `2026-01-02T03:04:05.000006Z`
pub fn rfc3339_micro(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

pub fn time(at: Timestamp) -> Time {
    Time(seconds(at))
}

pub fn micro_time(at: Timestamp) -> MicroTime {
    MicroTime(at)
}

/// Adds seconds to `at`. Returns `Timestamp::MAX` on overflow.
pub fn after(at: Timestamp, delay_seconds: i64) -> Timestamp {
    at.checked_add(SignedDuration::from_secs(delay_seconds))
        .unwrap_or(Timestamp::MAX)
}

/// A duration as kubectl's AGE column shows it. Follows
/// `k8s.io/apimachinery/pkg/util/duration.HumanDuration`.
pub fn human(seconds: i64) -> String {
    let (minutes, hours) = (seconds / 60, seconds / 3600);
    let days = hours / 24;
    let two_units = |whole: i64, unit: &str, rest: i64, rest_unit: &str| {
        if rest == 0 {
            format!("{whole}{unit}")
        } else {
            format!("{whole}{unit}{rest}{rest_unit}")
        }
    };
    match seconds {
        i64::MIN..=-2 => "<invalid>".to_owned(),
        // Clocks may differ a little, so one second in the future counts as now.
        -1 => "0s".to_owned(),
        0..=119 => format!("{seconds}s"),
        _ if minutes < 10 => two_units(minutes, "m", seconds % 60, "s"),
        _ if minutes < 180 => format!("{minutes}m"),
        _ if hours < 8 => two_units(hours, "h", minutes % 60, "m"),
        _ if hours < 48 => format!("{hours}h"),
        _ if hours < 24 * 8 => two_units(days, "d", hours % 24, "h"),
        _ if hours < 24 * 365 * 2 => format!("{days}d"),
        _ if hours < 24 * 365 * 8 => two_units(days / 365, "y", days % 365, "d"),
        _ => format!("{}y", days / 365),
    }
}

/// How long ago `then` was, as AGE shows it.
pub fn since(then: Timestamp, now: Timestamp) -> String {
    human(now.as_second() - then.as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_formatted_as_upstream_does() {
        for (seconds, text) in [
            (-5, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (135, "2m15s"),
            (599, "9m59s"),
            (601, "10m"),
            (179 * 60, "179m"),
            (180 * 60, "3h"),
            (185 * 60, "3h5m"),
            (47 * 3600, "47h"),
            (48 * 3600, "2d"),
            (49 * 3600, "2d1h"),
            (9 * 86400, "9d"),
            (800 * 86400, "2y70d"),
            (9 * 365 * 86400, "9y"),
        ] {
            assert_eq!(human(seconds), text, "{seconds}");
        }
    }

    #[test]
    fn timestamps_are_formatted_as_upstream_does() {
        let at: Timestamp = "2026-01-02T03:04:05.123456789Z".parse().unwrap();
        assert_eq!(rfc3339(at), "2026-01-02T03:04:05Z");
        assert_eq!(rfc3339_micro(at), "2026-01-02T03:04:05.123456Z");
        assert_eq!(seconds(at).to_string(), "2026-01-02T03:04:05Z");
    }
}
