//! Detects idle connections, by counting each connection's open requests and noting when the last
//! request finished.
//!
//! A request is open until the last byte of its response has been sent, so a watch keeps its
//! connection alive. This corresponds to upstream's `http.Server.IdleTimeout` of 90 s.

use crate::connection::body::{self, Body};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The request counter of one connection. A request only updates atomics, so it does not wake the
/// task that waits in [`Activity::idle`].
pub(crate) struct Activity {
    created: Instant,
    open_requests: AtomicUsize,
    had_request: AtomicBool,
    /// When the last request finished, in milliseconds after `created`.
    last_finished: AtomicU64,
}

/// A guard that counts one request as open until it is dropped.
pub(crate) struct Open(Arc<Activity>);

impl Activity {
    pub(crate) fn new() -> Self {
        Self {
            created: Instant::now(),
            open_requests: AtomicUsize::new(0),
            had_request: AtomicBool::new(false),
            last_finished: AtomicU64::new(0),
        }
    }

    pub(crate) fn open(this: &Arc<Self>) -> Open {
        this.open_requests.fetch_add(1, Ordering::SeqCst);
        this.had_request.store(true, Ordering::SeqCst);
        Open(this.clone())
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.open_requests.load(Ordering::SeqCst) == 0
    }

    pub(crate) fn had_request(&self) -> bool {
        self.had_request.load(Ordering::SeqCst)
    }

    /// Completes when the connection should be closed. That is after `first_request_timeout` if no
    /// request has arrived by then. Otherwise it is once no request has been open for
    /// `idle_timeout`.
    pub(crate) async fn idle(&self, first_request_timeout: Duration, idle_timeout: Duration) {
        sleep(first_request_timeout).await;
        if !self.had_request() {
            return;
        }
        loop {
            let remaining = idle_timeout.saturating_sub(self.idle_for());
            if remaining.is_zero() {
                return;
            }
            sleep(remaining).await;
        }
    }

    /// How long no request has been open.
    fn idle_for(&self) -> Duration {
        if !self.is_idle() {
            return Duration::ZERO;
        }
        let last_finished = Duration::from_millis(self.last_finished.load(Ordering::SeqCst));
        self.created.elapsed().saturating_sub(last_finished)
    }
}

impl Open {
    /// Keeps the request open until its response body has been sent.
    pub(crate) fn until_sent(self, body: Body) -> Body {
        body::with_guard(body, self)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let now = u64::try_from(self.0.created.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.0.last_finished.store(now, Ordering::SeqCst);
        self.0.open_requests.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::body::full;
    use http_body_util::BodyExt as _;

    const FIRST: Duration = Duration::from_secs(20);
    const IDLE: Duration = Duration::from_secs(90);

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_idle_after_its_last_response_was_sent() {
        let start = Instant::now();
        let activity = Arc::new(Activity::new());
        activity.idle(FIRST, IDLE).await;
        assert_eq!(start.elapsed(), FIRST, "no request has arrived");
        assert!(!activity.had_request());

        let body = Activity::open(&activity).until_sent(full("watch"));
        let other = Activity::open(&activity);
        let later = async {
            tokio::time::sleep(Duration::from_secs(1000)).await;
            drop(other);
            tokio::time::sleep(Duration::from_secs(1000)).await;
            assert_eq!(body.collect().await.unwrap().to_bytes(), "watch");
        };
        let start = Instant::now();
        tokio::join!(activity.idle(FIRST, IDLE), later);
        assert_eq!(start.elapsed(), Duration::from_secs(2000) + IDLE);
    }
}
