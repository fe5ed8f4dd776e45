//! Limits how often a waiting server logs why it waits.

use std::time::Duration;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(10);

/// Lets the first message through, and then at most one per [`INTERVAL`].
pub(super) struct LogThrottle(Option<Instant>);

impl LogThrottle {
    pub fn new() -> Self {
        Self(None)
    }

    pub fn log_if_due(&mut self, log: impl FnOnce()) {
        if self.0.is_none_or(|last| last.elapsed() > INTERVAL) {
            self.0 = Some(Instant::now());
            log();
        }
    }
}
