//! A node's fencing settings, and the durations that are derived from them.
//!
//! A *fenced* pod has opted in to run only while its node keeps renewing its Lease. Each renewal
//! moves the pod's *deadline* forward. If the deadline passes, an *enforcer* process on the node
//! kills the pod. The control plane's leader waits until after the deadline before it lets the pod
//! run elsewhere. With the default settings and a watchdog device:
//!
//! ```text
//!  0 s    The node sends its last successful renewal.
//! 14.5 s  The deadline passes (`lease` - DEADLINE_LEAD_TIME), and the enforcer kills the pod.
//! 20 s    The time for killing the pod (`margin`) is over.
//! 25 s    The watchdog has reset the machine if the pod survived. The pod may run elsewhere.
//! ```

use std::path::PathBuf;
use std::time::Duration;

/// Deadlines are set this much before the lease expires, so that an enforcer notices a deadline
/// before the lease has expired.
const DEADLINE_LEAD_TIME: Duration = Duration::from_millis(500);
const MAX_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct Settings {
    /// How long fenced pods may run after a renewal.
    pub lease: Duration,
    /// The time allowed for killing a pod and discarding its pending writes to network file
    /// systems. It is also the timeout that is requested from the watchdog.
    pub margin: Duration,
    /// The watchdog device, which resets the machine if a pod cannot be killed.
    pub watchdog: Option<PathBuf>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(15),
            margin: Duration::from_secs(5),
            watchdog: None,
        }
    }
}

impl Settings {
    /// The time between renewals. It is short, so that pods survive a leader election or a restart
    /// of the node's daemon.
    pub fn period(&self) -> Duration {
        self.lease / 8
    }

    /// The timeout of a renewal after `failures` consecutive failures. The first attempt's timeout
    /// is short, so that the node quickly gives up on a dead server. Later attempts wait longer, in
    /// case the server is only slow. `until_latest_deadline` is the most time that any fenced pod
    /// has left.
    pub fn timeout(&self, failures: u32, until_latest_deadline: Duration) -> Duration {
        if until_latest_deadline.is_zero() {
            // No running pod depends on this renewal.
            return MAX_TIMEOUT;
        }
        let timeout = match failures {
            0 => self.lease / 5,
            _ => self.lease / 3,
        };
        timeout.min(MAX_TIMEOUT)
    }

    /// The deadline that a renewal grants. `send_time` is the clock's reading just before the
    /// renewal was sent.
    pub(crate) fn deadline(&self, send_time: Duration) -> Duration {
        send_time + self.lease.saturating_sub(DEADLINE_LEAD_TIME)
    }

    /// The seconds that the leader must wait after a renewal before it lets the node's pods run
    /// elsewhere: 25 in the timeline above.
    pub(crate) fn wait(&self, until_latest_deadline: Duration, watchdog_timeout: Duration) -> u32 {
        // A pod's deadline can be beyond `lease` if the daemon was restarted with a shorter lease.
        let longest_lease = self.lease.max(until_latest_deadline + DEADLINE_LEAD_TIME);
        let wait = longest_lease + self.margin + watchdog_timeout;
        u32::try_from(wait.as_millis().div_ceil(1000)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_is_short_only_while_a_deadline_is_pending() {
        // Columns: the failures so far, the seconds until the latest deadline, and the timeout.
        for (failures, left, expected) in [(0, 12, 3), (1, 9, 5), (4, 0, 10)] {
            let timeout = Settings::default().timeout(failures, Duration::from_secs(left));
            assert_eq!(timeout.as_secs(), expected);
        }
    }

    #[test]
    fn the_leader_waits_for_the_latest_deadline_the_margin_and_the_watchdog() {
        let seconds = Duration::from_secs;
        // Columns, in seconds: the time until the latest deadline, the watchdog's timeout, and the
        // wait. In the last row, 50 + 0.5 + 5 is rounded up.
        for (left, watchdog, expected) in [(0, 0, 20), (14, 0, 20), (14, 5, 25), (50, 0, 56)] {
            let wait = Settings::default().wait(seconds(left), seconds(watchdog));
            assert_eq!(wait, expected);
        }
    }
}
