//! Blocks the calling thread until a condition holds that can only be polled.

use std::time::{Duration, Instant};

/// Polls, and returns whether the condition held before the deadline.
pub(crate) fn poll_until(deadline: Instant, mut condition: impl FnMut() -> bool) -> bool {
    let mut backoff =
        caravel_host::Backoff::new(Duration::from_millis(2), Duration::from_millis(50));
    while Instant::now() < deadline {
        if condition() {
            return true;
        }
        std::thread::sleep(backoff.next_delay());
    }
    false
}
