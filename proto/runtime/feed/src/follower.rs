//! The client of the *node feed*: the stream of Services, EndpointSlices and Nodes that a node
//! needs to route traffic. The client reconnects with back-off, and resumes at its last revision.
//!
//! The stream consists of *batches* of changes, which the client returns without decompressing
//! them. The first batch of each connection replaces the node's state, and later ones update it.

use std::time::Duration;

use caravel_host::Backoff;
use futures::AsyncBufRead;
use tokio::time::{Instant, sleep, timeout};

use crate::error::FeedError;
use crate::frame::{Batch, HEARTBEAT, PATH, READ_TIMEOUT, SINCE};

/// The maximum is far below client-go's 30 s, because the node's Services are stale during the
/// wait, and a reconnect is cheap.
const RECONNECT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(3)).jittered();

type Body = Box<dyn AsyncBufRead + Send + Unpin>;

#[derive(Default)]
pub struct Follower {
    /// The revision of the last batch.
    revision: u64,
    /// The open stream. `next` takes it out while reading, so an error or a cancellation drops it.
    body: Option<Body>,
    /// The number of connection attempts since the last reset. It sets the longest wait before the
    /// next attempt: none for 0, 500 ms for 1, 1 s for 2, and so on.
    attempts: u32,
    /// When the last connection delivered its first batch.
    synced_at: Option<Instant>,
}

impl Follower {
    /// Creates a client for a node that has every change up to `revision`.
    pub fn since(revision: u64) -> Self {
        Self {
            revision,
            ..Self::default()
        }
    }

    /// Waits for the next batch. After an error or a cancellation, the next call backs off and
    /// reconnects. There is no back-off if the server closed a stream that had lasted for at least
    /// one [`HEARTBEAT`] interval, because servers close such streams routinely.
    ///
    /// The first batch of a connection includes every write that was acknowledged before the
    /// connection was opened.
    pub async fn next(&mut self, client: &kube::Client) -> Result<Batch, FeedError> {
        let mut body = match self.body.take() {
            Some(body) => body,
            None => self.connect(client).await?,
        };
        let batch = Batch::read(&mut body).await.inspect_err(|error| {
            let has_lasted = self.synced_at.is_some_and(|at| at.elapsed() >= HEARTBEAT);
            if has_lasted && matches!(error, FeedError::Closed) {
                // The server closed the stream routinely, so reconnect at once.
                self.attempts = 0;
            }
        })?;
        if batch.replaces_table {
            // This is the connection's first batch. The back-off is not reset yet, so it keeps
            // growing if each connection fails right after its first batch.
            self.synced_at = Some(Instant::now());
        } else {
            // A further batch shows that the connection is healthy, so use the shortest back-off.
            self.attempts = 1;
        }
        self.revision = batch.revision;
        self.body = Some(body);
        Ok(batch)
    }

    /// Forgets the position, so that the next batch contains every object.
    pub fn reset(&mut self) {
        self.revision = 0;
        self.body = None;
    }

    async fn connect(&mut self, client: &kube::Client) -> Result<Body, FeedError> {
        self.synced_at = None;
        if self.attempts > 0 {
            sleep(RECONNECT_BACKOFF.delay(self.attempts)).await;
        }
        self.attempts = self.attempts.saturating_add(1);
        request(client, self.revision).await
    }
}

async fn request(client: &kube::Client, since: u64) -> Result<Body, FeedError> {
    let request = http::Request::get(format!("{PATH}?{SINCE}={since}")).body(Vec::new());
    let response = client.request_stream(request.map_err(kube::Error::HttpError)?);
    let body = timeout(READ_TIMEOUT, Box::pin(response)).await??;
    Ok(Box::new(Box::pin(body)))
}
