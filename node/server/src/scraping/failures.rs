//! Decides when a metrics target's failed scrapes are reported as an Event. A new cause is reported
//! at once, so that the newest Event names the current cause.

use std::time::Duration;

use tokio::time::Instant;

/// The consecutive failures after which a target counts as failing. A pod that has just started may
/// fail once.
const FAILURE_THRESHOLD: u32 = 2;
/// The time after which the same cause is reported again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);
/// A target whose cause keeps changing gets this many Events, and then one in each
/// [`REFILL_INTERVAL`].
const MAX_BURST: u32 = 6;
const REFILL_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Failures {
    consecutive: u32,
    /// The cause and the time of the last Event.
    reported: Option<(String, Instant)>,
    /// The time at which a full [`MAX_BURST`] is allowed again. Each Event postpones it by
    /// [`REFILL_INTERVAL`].
    burst_refilled_at: Option<Instant>,
}

impl Failures {
    pub fn is_failing(&self) -> bool {
        self.consecutive >= FAILURE_THRESHOLD
    }

    /// Records a scrape with its error message, if any, and returns whether to report the error as
    /// an Event.
    pub fn record(&mut self, error: Option<&str>, now: Instant) -> bool {
        let Some(cause) = error.map(cause) else {
            self.consecutive = 0;
            return false;
        };
        self.consecutive = self.consecutive.saturating_add(1);
        let is_known =
            |(known, at): &(String, Instant)| *known == cause && now - *at < REPEAT_INTERVAL;
        let burst_refilled_at = self.burst_refilled_at.unwrap_or(now).max(now) + REFILL_INTERVAL;
        if !self.is_failing()
            || self.reported.as_ref().is_some_and(is_known)
            || burst_refilled_at > now + REFILL_INTERVAL * MAX_BURST
        {
            return false;
        }
        (self.reported, self.burst_refilled_at) = (Some((cause, now)), Some(burst_refilled_at));
        true
    }
}

/// Removes what varies while the cause stays the same: numbers, and any text that is quoted from
/// the response. HTTP statuses still differ in their reason phrase.
fn cause(message: &str) -> String {
    let unquoted = message.split('"').next().unwrap_or_default();
    unquoted.replace(|character: char| character.is_ascii_digit(), "")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the positions of the reported scrapes, which are 15 s apart. `ok` is a success.
    fn reported(errors: &[&str]) -> Vec<u32> {
        let (mut failures, start) = (Failures::default(), Instant::now());
        let scrapes = (0..).zip(errors).filter(|(at, error)| {
            let error = Some(**error).filter(|error| *error != "ok");
            failures.record(error, start + Duration::from_secs(15) * *at)
        });
        scrapes.map(|(at, _)| at).collect()
    }

    #[test]
    fn each_new_cause_is_reported() {
        let (refused, denied) = ("connection refused", "status 401 Unauthorized");
        for (errors, expected) in [
            (&[refused, "ok", refused, "ok"][..], &[][..]),
            (&[refused, refused, refused, denied, denied], &[1, 3]),
            (
                &[denied, denied, "status 403 Forbidden", denied],
                &[1, 2, 3],
            ),
            // Messages that differ only in numbers and quoted text have the same cause.
            (&[refused, "line 9: at \"a\"", "line 10: at \"b\""], &[1]),
            // The same cause is repeated after `REPEAT_INTERVAL`, which is 40 scrapes.
            (&[denied; 43], &[1, 41]),
            // A cause that keeps changing gets a burst of Events, and then one in each
            // `REFILL_INTERVAL`.
            (&[refused, denied].repeat(22), &[1, 2, 3, 4, 5, 6, 21, 42]),
        ] {
            assert_eq!(reported(errors), expected, "{errors:?}");
        }
    }
}
