//! Exponential back-off.

use std::time::Duration;

use crate::random;

/// Delays that start at `first`, and double up to `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    is_jittered: bool,
    failures: u32,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            is_jittered: false,
            failures: 0,
        }
    }

    /// Shortens each delay by a random part of up to half, so that clients that failed together do
    /// not retry together.
    #[must_use]
    pub const fn jittered(mut self) -> Self {
        self.is_jittered = true;
        self
    }

    /// The delay after `failures` consecutive failures: `first` for one (or none), twice that for
    /// two, and so on.
    pub fn delay(&self, failures: u32) -> Duration {
        let factor = 2_u128.saturating_pow(failures.saturating_sub(1));
        let nanos = self.first.as_nanos().saturating_mul(factor);
        let delay = Duration::from_nanos_u128(nanos.min(self.max.as_nanos()));
        if self.is_jittered {
            random::range(delay / 2..=delay)
        } else {
            delay
        }
    }

    /// Counts a failure, and returns the delay after it.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay(self.failures)
    }

    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = Backoff::new(SECOND, SECOND * 5);
        let delays: Vec<u64> = (0..5).map(|_| backoff.next_delay().as_secs()).collect();
        assert_eq!(delays, [1, 2, 4, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), SECOND);
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        for (first, max, failures, expected) in [
            (SECOND, SECOND * 5, 0, SECOND),
            // The maximum wins even over the first delay.
            (SECOND * 5, SECOND, 1, SECOND),
            (SECOND, Duration::MAX, u32::MAX, Duration::MAX),
            (Duration::ZERO, SECOND, u32::MAX, Duration::ZERO),
        ] {
            assert_eq!(Backoff::new(first, max).delay(failures), expected);
        }
    }

    #[test]
    fn jitter_stays_between_half_and_the_whole_delay() {
        // A simulated host draws its random numbers from a fixed seed.
        let _entered = crate::simulation::Host::new(1).enter();
        let backoff = Backoff::new(SECOND, SECOND * 8).jittered();
        // After 9 failures, the delay has reached its maximum of 8 s.
        let seconds: BTreeSet<_> = (0..200).map(|_| backoff.delay(9).as_secs()).collect();
        assert_eq!(seconds, BTreeSet::from([4, 5, 6, 7]));
    }
}
