//! Lets the leader notice a change in a node's load before the next scrape is due (ADR 62).
//!
//! A *round* is one scrape of a node's metrics, every 15 seconds. Meanwhile the leader keeps a long
//! poll open on another connection. The node responds when its load changes, which can trigger an
//! extra round.

use std::sync::Arc;
use std::time::Duration;

use caravel_host::Backoff;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::unreadable::Unreadable;

/// The pause between two polls of a node, which grows with the size of the node's last response.
/// This limits how much work one node can create for the leader.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_PER_BYTE: Duration = Duration::from_micros(1);
/// The back-off after a failed poll. Polls always fail if the node runs an earlier release.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);

/// A callback that runs after the extra round that [`Listener::consume_response`] has requested.
pub type AfterRound = Box<dyn FnOnce() + Send>;

/// Builds the poll requests, and consumes their responses. The methods must return quickly.
pub trait Listener: Send + Sync + 'static {
    fn path(&self) -> &str;

    /// The size limit of a response in bytes, and the timeout of a poll.
    fn limits(&self) -> (usize, Duration);

    /// Nodes are polled only while this returns true.
    fn is_needed(&self) -> bool;

    /// Builds the body of a poll, which must not be empty. `is_first` is true if there was no
    /// previous poll, or if the previous poll failed.
    fn request(&self, node: &str, is_first: bool) -> Vec<u8>;

    /// Consumes a response. To request an extra round, return a callback, which is then called
    /// after that round.
    ///
    /// # Errors
    /// The response is invalid.
    fn consume_response(
        &self,
        node: &str,
        response: &[u8],
    ) -> Result<Option<AfterRound>, Unreadable>;
}

/// The connection to one node.
pub(crate) trait Transport {
    /// Sends one poll, and returns the body of the response. `permits` limits how many nodes'
    /// responses are read at once.
    async fn post(&mut self, body: Vec<u8>, permits: &Semaphore) -> Result<bytes::Bytes, String>;
    fn close(&mut self);
}

/// Polls one node whenever `is_needed` is true, and sends the listener's requests for extra rounds
/// to `rounds`. Never returns.
pub(crate) async fn listen(
    listener: &Arc<dyn Listener>,
    node: &str,
    mut transport: impl Transport,
    permits: &Semaphore,
    mut is_needed: watch::Receiver<bool>,
    rounds: mpsc::Sender<AfterRound>,
) {
    let mut is_first = true;
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        if !*is_needed.borrow() {
            transport.close();
            is_first = true;
            if is_needed.wait_for(|is_needed| *is_needed).await.is_err() {
                return std::future::pending().await;
            }
        }
        let request = caravel_host::blocking(|| listener.request(node, is_first));
        let (_, poll_timeout) = listener.limits();
        let response = timeout(poll_timeout, transport.post(request, permits)).await;
        let response = response.unwrap_or_else(|elapsed| Err(elapsed.to_string()));
        let result = response.and_then(|body| {
            let consume = || {
                listener
                    .consume_response(node, &body)
                    .map_err(|Unreadable(why)| why)
            };
            Ok((body.len(), caravel_host::blocking(consume)?))
        });
        is_first = result.is_err();
        match result {
            Ok((size, after_round)) => {
                // If the queue is full, the extra round is skipped, and the next regular round
                // picks up the change.
                if let Some(callback) = after_round {
                    _ = rounds.try_send(callback);
                }
                backoff.reset();
                sleep(PAUSE + PAUSE_PER_BYTE * u32::try_from(size).unwrap_or(u32::MAX)).await;
            }
            Err(why) => {
                tracing::debug!(node, why, "cannot poll a node for changes of load");
                transport.close();
                sleep(backoff.next_delay()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;

    /// Fails twice, and then responds with one byte.
    struct Flaky(u32);

    impl Transport for Flaky {
        async fn post(&mut self, _: Vec<u8>, _: &Semaphore) -> Result<bytes::Bytes, String> {
            self.0 += 1;
            if self.0 > 2 {
                Ok("x".into())
            } else {
                Err("404".into())
            }
        }

        fn close(&mut self) {}
    }

    /// Records the `is_first` of each poll.
    #[derive(Default)]
    struct Polls(Mutex<Vec<bool>>);

    impl Listener for Polls {
        fn path(&self) -> &'static str {
            "/"
        }

        fn limits(&self) -> (usize, Duration) {
            (1, Duration::from_secs(1))
        }

        fn is_needed(&self) -> bool {
            true
        }

        fn request(&self, _: &str, is_first: bool) -> Vec<u8> {
            self.0.lock().push(is_first);
            Vec::new()
        }

        fn consume_response(&self, _: &str, _: &[u8]) -> Result<Option<AfterRound>, Unreadable> {
            Ok(None)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_polled_only_when_needed_and_at_a_bounded_rate() {
        let polls = Arc::new(Polls::default());
        let listener: Arc<dyn Listener> = polls.clone();
        let (needed, permits) = (watch::Sender::new(false), Semaphore::new(1));
        let (rounds, _receiver) = mpsc::channel(1);
        let listening = listen(
            &listener,
            "n",
            Flaky(0),
            &permits,
            needed.subscribe(),
            rounds,
        );
        let mut listening = std::pin::pin!(listening);
        _ = timeout(Duration::from_secs(60), &mut listening).await;
        assert!(polls.0.lock().is_empty());
        needed.send_replace(true);
        _ = timeout(Duration::from_secs(2), &mut listening).await;
        let polls = polls.0.lock();
        assert_eq!(polls[..4], [true, true, true, false]);
        assert!(polls.len() < 70, "{}", polls.len());
    }
}
