//! The back-off before a container is restarted (CrashLoopBackOff) or an image is pulled again
//! (ImagePullBackOff). Pure.
//!
//! An *attempt* is one run of a container. As in the kubelet (client-go's flowcontrol.Backoff), the
//! first restart is immediate, the next waits 10 s, and the delay then doubles up to 5 min. A run
//! of over 10 min resets the count of consecutive restarts.
//!
//! ```text
//! consecutive restarts so far         0    1     2     3     4     5      6 or more
//! delay before the next attempt       0    10s   20s   40s   80s   160s   300s
//! ```

use std::time::Duration;

use caravel_host::Backoff;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, PodSpec};

use super::order::image;
use crate::pod::observed::{Attempt, ImageState, Observed};

pub(crate) const FIRST_DELAY_SECONDS: i64 = 10;
pub(crate) const MAX_DELAY_SECONDS: i64 = 300;
const BACKOFF: Backoff = Backoff::new(
    Duration::from_secs(FIRST_DELAY_SECONDS.unsigned_abs()),
    Duration::from_secs(MAX_DELAY_SECONDS.unsigned_abs()),
);

/// The seconds to wait after `failures` consecutive failures, counting from 1.
pub(crate) fn after_failures(failures: u32) -> i64 {
    BACKOFF.delay(failures).as_secs().cast_signed()
}

/// The schedule of a container's next attempt, after its last attempt has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Next {
    /// The earliest time at which the next attempt may start.
    pub at: Timestamp,
    /// The delay in seconds, for messages.
    pub delay: i64,
    /// The count that the next attempt starts with.
    pub consecutive_restarts: u32,
}

impl Next {
    /// Whether the back-off is still in effect. If the clock was set far back since the exit, as
    /// after a boot without a real-time clock, the wait could take years. The back-off then counts
    /// as over.
    pub fn waits(&self, now: Timestamp) -> bool {
        let left = self.at.duration_since(now);
        self.delay > 0 && left.is_positive() && left.as_secs() <= self.delay + MAX_DELAY_SECONDS
    }
}

/// Schedules the next attempt, or returns `None` if `last` has not exited. A new image resets the
/// back-off, as with upstream's `GetBackoffKey`.
pub(crate) fn after(container: &Container, last: &Attempt) -> Option<Next> {
    let exit = last.exit()?;
    let has_same_image = last.requested_image == image(container);
    let consecutive_restarts = if has_same_image {
        last.consecutive_restarts
    } else {
        0
    };
    Some(schedule(
        consecutive_restarts,
        exit.started_at,
        exit.finished_at,
    ))
}

/// Resets the back-offs in the pod's observed state for containers whose image or resources have
/// changed, since the change may have fixed the failure. Returns the names of the containers with a
/// new image.
pub(crate) fn reset_for_changed_containers(
    old: &PodSpec,
    new: &PodSpec,
    observed: &mut Observed,
) -> Vec<String> {
    let mut with_new_image = Vec::new();
    let pairs = caravel_pod::spec::containers(old).zip(caravel_pod::spec::containers(new));
    for (old, new) in pairs {
        let name = &new.name;
        let resized = caravel_pod::resize::changed(old.resources.as_ref(), new.resources.as_ref());
        if !resized.is_empty()
            && let Some(last) = observed
                .attempts
                .get_mut(name)
                .and_then(|all| all.last_mut())
        {
            last.consecutive_restarts = 0;
        }
        if old.image != new.image {
            observed.start_failures.remove(name);
            // A pull of the old image that is still running keeps its state. Its result is
            // discarded later.
            if observed.images.get(name) != Some(&ImageState::Pulling) {
                observed.images.remove(name);
            }
            with_new_image.push(name.clone());
        }
    }
    with_new_image
}

fn schedule(consecutive_restarts: u32, started: Timestamp, finished: Timestamp) -> Next {
    let ran_for = finished.duration_since(started);
    if consecutive_restarts == 0 || ran_for > SignedDuration::from_secs(2 * MAX_DELAY_SECONDS) {
        return Next {
            at: finished,
            delay: 0,
            consecutive_restarts: 1,
        };
    }
    let delay = after_failures(consecutive_restarts);
    Next {
        at: finished
            .saturating_add(SignedDuration::from_secs(delay))
            .unwrap_or(finished),
        delay,
        consecutive_restarts: consecutive_restarts.saturating_add(1),
    }
}

/// Formats seconds as Go prints a duration: `10s`, `1m20s`, `5m0s`.
pub(crate) fn format_delay(seconds: i64) -> String {
    if seconds < 60 {
        format!("{seconds}s")
    } else {
        format!("{}m{}s", seconds / 60, seconds % 60)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_went_back_does_not_prolong_the_wait() {
        let at = |seconds: i64| Timestamp::from_second(1_000_000 + seconds).unwrap();
        let next = schedule(1, at(0), at(0));
        // The container exits at 0, and its back-off ends at 10. Negative times are those of a
        // clock that was set back.
        for (now, waits) in [(10, false), (9, true), (-1, true), (-900_000, false)] {
            assert_eq!(next.waits(at(now)), waits, "{now}");
        }
    }

    #[test]
    fn the_delay_doubles_up_to_five_minutes_and_resets_after_a_long_run() {
        let at = |seconds: i64| Timestamp::from_second(1_000_000 + seconds).unwrap();
        for (consecutive_restarts, ran_for, delay, next_count) in [
            (0, 1, 0, 1),
            (1, 1, 10, 2),
            (2, 1, 20, 3),
            (3, 500, 40, 4),
            (4, 1, 80, 5),
            (6, 1, 300, 7),
            (60, 1, 300, 61),
            (5, 601, 0, 1),
        ] {
            let next = schedule(consecutive_restarts, at(0), at(ran_for));
            assert_eq!(
                (next.delay, next.consecutive_restarts, next.at),
                (delay, next_count, at(ran_for + delay)),
                "{consecutive_restarts}"
            );
        }
        assert_eq!(
            [10, 40, 80, 300].map(format_delay),
            ["10s", "40s", "1m20s", "5m0s"]
        );
    }
}
