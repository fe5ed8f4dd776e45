//! The `Retry-After` of 429 responses, which grows while requests keep being rejected.
//!
//! Rejecting a request costs about as much as serving a small one, so thousands of clients that retry every second would keep the
//! server overloaded. Upstream: apiserver/pkg/util/flowcontrol/dropped_requests_tracker.go.

use caravel_api::ApiError;
use tokio::time::Instant;

const MAX_SECONDS: u32 = 32;
/// The delay doubles at this many rejections per second. It halves at fewer than one per second.
const OVERLOAD_REJECTIONS_PER_SECOND: u64 = 3;

pub(crate) struct RetryAfter {
    /// The current delay.
    seconds: u32,
    /// Rejections are counted over windows of at least `seconds`.
    window_start: Instant,
    rejected: u64,
}

impl Default for RetryAfter {
    fn default() -> Self {
        Self {
            seconds: 1,
            window_start: Instant::now(),
            rejected: 0,
        }
    }
}

impl RetryAfter {
    pub(crate) fn reject(&mut self) -> ApiError {
        too_many_requests(self.count_rejection())
    }

    /// Counts a rejection, and returns the delay in seconds. The delay changes only at the first
    /// rejection after a window has ended. With 10 rejections a second, it becomes 2 after 1 s,
    /// 4 after 3 s, 8 after 7 s, and so on.
    fn count_rejection(&mut self) -> u32 {
        let elapsed = self.window_start.elapsed().as_secs();
        if elapsed >= u64::from(self.seconds) {
            if elapsed > 2 * u64::from(self.seconds) {
                // Nothing was rejected for a whole further window, so the overload is over.
                self.seconds = 1;
            } else if self.rejected >= OVERLOAD_REJECTIONS_PER_SECOND * elapsed {
                self.seconds = MAX_SECONDS.min(2 * self.seconds);
            } else if self.rejected < elapsed {
                // The window had fewer than one rejection per second.
                self.seconds = self.seconds.div_ceil(2);
            }
            self.window_start = Instant::now();
            self.rejected = 0;
        }
        self.rejected += 1;
        self.seconds
    }
}

pub fn too_many_requests(retry_after: u32) -> ApiError {
    let message = "Too many requests, please try again later.";
    ApiError::too_many_requests(message, retry_after.cast_signed())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::RetryAfter;

    #[tokio::test(start_paused = true)]
    async fn the_delay_follows_the_rate_of_rejections() {
        let mut retry = RetryAfter::default();
        // Each step has a number of rejections, the milliseconds between them, and the delay in
        // seconds after the last one.
        for (count, interval, expected) in [
            // The first window has not ended yet.
            (1000, 0, 1),
            (30, 1000, 2),
            (600, 100, 32),
            (600, 100, 32),
            // Two rejections a second neither raise nor lower the delay.
            (100, 500, 32),
            (100, 2000, 1),
            (600, 100, 32),
            // A long pause resets the delay.
            (1, 100_000, 1),
        ] {
            let mut delay = 0;
            for _ in 0..count {
                tokio::time::advance(Duration::from_millis(interval)).await;
                delay = retry.count_rejection();
            }
            assert_eq!(delay, expected, "{count} every {interval} ms");
        }
    }
}
