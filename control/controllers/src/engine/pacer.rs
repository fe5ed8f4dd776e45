//! Limits how often a loop iterates under sustained load. Each iteration, or *round*, costs a few
//! thread switches, so it is cheaper to let changes accumulate and to handle many in one round.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The number of rounds that may run without delay after an idle period. This is enough for a
/// small rollout, which therefore is not slowed down.
const BURST: u32 = 64;

/// A token bucket that gains one token in each interval. A round costs one token.
pub struct Pacer {
    interval: Duration,
    /// The time at which the bucket will be full again.
    full_at: Instant,
}

impl Pacer {
    pub fn new(interval: Duration) -> Self {
        Pacer {
            interval,
            full_at: Instant::now(),
        }
    }

    /// Takes a token after a round. If the bucket is empty, waits for at most one interval.
    pub async fn pause(&mut self) {
        let now = Instant::now();
        self.full_at = self.full_at.max(now) + self.interval;
        let delay = (self.full_at - now).saturating_sub(self.interval * BURST);
        if !delay.is_zero() {
            sleep_until(now + delay).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_sustained_load_is_delayed() {
        let interval = Duration::from_secs(1);
        let mut pacer = Pacer::new(interval);
        // The columns are the idle seconds beforehand, the rounds, and the total delay in seconds.
        for (idle, rounds, delay) in [(0, BURST, 0), (0, 10, 10), (1000, BURST + 1, 1)] {
            tokio::time::sleep(interval * idle).await;
            let began = Instant::now();
            for _ in 0..rounds {
                pacer.pause().await;
            }
            assert_eq!(began.elapsed(), interval * delay);
        }
    }
}
