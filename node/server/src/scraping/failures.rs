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
    /// A token bucket for the Events, stored as the time at which it is full again. Each Event
    /// takes one token, and so postpones this time by [`REFILL_INTERVAL`].
    burst_refilled_at: Option<Instant>,
}

impl Failures {
    pub fn is_failing(&self) -> bool {
        self.consecutive >= FAILURE_THRESHOLD
    }

    /// Records a scrape with its error message, if any, and returns whether to report the error as
    /// an Event.
    pub fn record(&mut self, error: Option<&str>, now: Instant) -> bool {
        let Some(cause) = error.map(cause_of) else {
            self.consecutive = 0;
            return false;
        };
        self.consecutive = self.consecutive.saturating_add(1);
        if !self.is_failing() {
            return false;
        }
        if let Some((last_cause, reported_at)) = &self.reported
            && *last_cause == cause
            && now - *reported_at < REPEAT_INTERVAL
        {
            return false;
        }
        let refilled_without_event = self.burst_refilled_at.map_or(now, |at| at.max(now));
        let refilled_with_event = refilled_without_event + REFILL_INTERVAL;
        let exceeds_burst = refilled_with_event > now + REFILL_INTERVAL * MAX_BURST;
        if exceeds_burst {
            return false;
        }
        self.reported = Some((cause, now));
        self.burst_refilled_at = Some(refilled_with_event);
        true
    }
}

/// Removes what varies while the cause stays the same: numbers, and any text that is quoted from
/// the response. HTTP statuses still differ in their reason phrase.
fn cause_of(message: &str) -> String {
    let unquoted = message.split('"').next().unwrap_or_default();
    unquoted.replace(|character: char| character.is_ascii_digit(), "")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the positions of the reported scrapes, which are 15 s apart. `ok` is a success.
    fn reported(errors: &[&str]) -> Vec<u32> {
        let (mut failures, start) = (Failures::default(), Instant::now());
        let mut positions = Vec::new();
        for (position, &result) in (0_u32..).zip(errors) {
            let error = (result != "ok").then_some(result);
            let now = start + Duration::from_secs(15) * position;
            if failures.record(error, now) {
                positions.push(position);
            }
        }
        positions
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
            // `REFILL_INTERVAL`, which is 20 scrapes. Scrape 41 has the same cause as 21, so it is
            // not reported.
            (&[refused, denied].repeat(22), &[1, 2, 3, 4, 5, 6, 21, 42]),
        ] {
            assert_eq!(reported(errors), expected, "{errors:?}");
        }
    }
}
