//! A node's fencing settings, and the durations that are derived from them.

use std::path::PathBuf;
use std::time::Duration;

/// Deadlines are set this much before the lease expires, so that an enforcer notices them in time.
const LEAD: Duration = Duration::from_millis(500);
const MAX_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct Settings {
    pub lease: Duration,
    /// The time allowed for killing processes and aborting mounts. It is also the timeout that is
    /// requested from the watchdog.
    pub margin: Duration,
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
    /// The time between renewals. It leaves most of the lease for an election or a restart of the daemon.
    pub fn period(&self) -> Duration {
        self.lease / 8
    }

    /// The timeout of a renewal after `failures` consecutive failures. The first is short, to move
    /// on from a dead server, and later ones allow for a slow server. If no time is `left` on any
    /// deadline, only the node's heartbeat is at stake, and the usual timeout applies.
    pub fn timeout(&self, failures: u32, left: Duration) -> Duration {
        if left.is_zero() {
            return MAX_TIMEOUT;
        }
        MAX_TIMEOUT.min(self.lease / if failures == 0 { 5 } else { 3 })
    }

    pub(crate) fn deadline(&self, sent_after: Duration) -> Duration {
        sent_after + self.lease.saturating_sub(LEAD)
    }

    /// The seconds that the leader must wait. `left` is the longest remaining term, which may have
    /// been granted with a longer lease before a restart.
    pub(crate) fn wait(&self, left: Duration, watchdog: Duration) -> u32 {
        let wait = self.lease.max(left + LEAD) + self.margin + watchdog;
        u32::try_from(wait.as_millis().div_ceil(1000)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_hurried_only_while_a_term_runs() {
        for (failures, left, expected) in [(0, 12, 3), (1, 9, 5), (4, 0, 10)] {
            let timeout = Settings::default().timeout(failures, Duration::from_secs(left));
            assert_eq!(timeout.as_secs(), expected);
        }
    }

    #[test]
    fn the_leader_waits_for_the_longest_term_the_margin_and_the_watchdog() {
        let seconds = Duration::from_secs;
        for (left, watchdog, expected) in [(0, 0, 20), (14, 0, 20), (14, 5, 25), (50, 0, 56)] {
            let wait = Settings::default().wait(seconds(left), seconds(watchdog));
            assert_eq!(wait, expected);
        }
    }
}
