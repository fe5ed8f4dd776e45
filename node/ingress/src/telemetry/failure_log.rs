//! Logs why requests fail, at most once a second, so that clients cannot flood the log.

use std::fmt::Arguments;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const PERIOD: Duration = Duration::from_secs(1);

/// The time of the last line, and the number of lines suppressed since.
#[derive(Default)]
pub(crate) struct FailureLog(Mutex<(Option<Instant>, u64)>);

impl FailureLog {
    pub fn log(&self, message: Arguments<'_>) {
        let mut state = self.0.lock();
        if state.0.is_some_and(|last| last.elapsed() < PERIOD) {
            state.1 += 1;
            return;
        }
        let (_, suppressed) = std::mem::replace(&mut *state, (Some(Instant::now()), 0));
        drop(state);
        tracing::warn!(suppressed, "{message}");
    }
}
