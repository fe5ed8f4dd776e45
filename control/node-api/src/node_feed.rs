//! Serves the *node feed*: one HTTP stream for each node, with the Services, EndpointSlices and
//! Nodes that the node needs to route traffic (ADR 87).
//!
//! A stream is a series of *batches*. The first batch has all objects, or only the changes after
//! the revision `since` if the request names one. Each later batch has the next changes. The
//! [`Dispatcher`] encodes the batches once for all nodes, so a stream only copies bytes.
//!
//! A large first batch needs a *slot*, which is a permit that limits how many such batches are sent
//! at a time.

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_apiserver::Body;
use caravel_apiserver::extra::{Handler, Mount, Request, stream_response, too_many_requests};
use caravel_exporter::prometheus::IntCounterVec;
use caravel_exporter::{Families, MetricsError, Registry};
use caravel_feed::{Kind, MEDIA_TYPE, OutgoingBatch, PATH, SINCE};
use caravel_store::Store;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use http::{Method, Response};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

mod dispatcher;
mod slots;
mod view;

use dispatcher::{Dispatcher, Position};
use slots::Slot;

/// The size in bytes above which a first batch needs a slot.
const LARGE_BATCH_BYTES: usize = 256 << 10;
/// A request that has waited this long for its first batch gets 429. A node's own timeout is
/// longer, so the node receives that response.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// Like a watch, a stream ends after a random time, which is one to two times this many seconds.
/// The node's next request is authorized again.
const MIN_LIFETIME_SECONDS: u64 = 1800;

struct Stream {
    dispatcher: Arc<Dispatcher>,
    /// The batch that is being sent.
    delivery: OutgoingBatch,
    slot: Option<Slot>,
    /// The dispatcher counts this stream as open until this value is dropped.
    _subscription: Arc<CancellationToken>,
}

pub struct NodeFeed {
    store: Store,
    dispatcher: Arc<Dispatcher>,
    queued_bytes: IntCounterVec,
}

impl NodeFeed {
    /// # Errors
    /// The feed's metric is already registered.
    pub fn new(store: Store, registry: &Registry) -> Result<Self, MetricsError> {
        let mut families = Families::default();
        let queued_bytes = families.counter(
            "caravel_node_feed_bytes_total",
            "Compressed bytes that were queued for the nodes' feeds.",
            &["batch"],
        );
        registry.register(families)?;
        Ok(Self {
            store,
            dispatcher: Arc::default(),
            queued_bytes,
        })
    }

    /// Encodes the feed for its streams. Never returns.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.dispatcher.run(&self.store, &self.queued_bytes).await })
    }
}

#[async_trait::async_trait]
impl Handler for NodeFeed {
    fn mount(&self) -> Mount {
        static RESOURCES: LazyLock<Vec<(&str, &str)>> =
            LazyLock::new(|| Kind::ALL.map(Kind::resource).into());
        // Requests for `PATH` are limited like watches, and need permission to list and watch these
        // resources.
        Mount::Watch(PATH, &RESOURCES)
    }

    async fn serve(&self, mut request: Request<'_>) -> Result<Response<Body>, ApiError> {
        if request.method() != Method::GET {
            return Err(ApiError::method_not_allowed_here());
        }
        let since = request.parameter(SINCE).map_or(Ok(0), str::parse);
        let since = since.map_err(|_| ApiError::bad_request("since must be a revision"))?;
        let abort = request.take_abort();
        // The dispatcher limits the number of streams of each user (`holder`). At the limit, it
        // ends the user's oldest stream through that stream's `abort` token.
        let subscription = self.dispatcher.subscribe(request.holder(), abort);
        // Wait until this replica has every committed write. The node may already have seen such a
        // write on another server or through a watch, and must not be sent an older state.
        request.current_snapshot().await?;
        let opened = timeout(
            MAX_WAIT,
            Stream::open(self.dispatcher.clone(), since, subscription),
        )
        .await;
        let Ok(Some(stream)) = opened else {
            let retry_after_seconds = 1;
            return Err(too_many_requests(retry_after_seconds));
        };

        let lifetime = Duration::from_secs(
            MIN_LIFETIME_SECONDS + caravel_host::random::range(0..MIN_LIFETIME_SECONDS),
        );
        let batches =
            futures::stream::unfold(stream, Stream::next).take_until(request.expiry(lifetime));
        Ok(stream_response(MEDIA_TYPE, batches))
    }
}

impl Stream {
    /// Waits for the first batch, and for a slot if the batch is large.
    ///
    /// This happens before the response starts. A response's body is polled only while the client
    /// reads it, so if the body waited for the slot, a client that stopped reading could block the
    /// queue for slots.
    async fn open(
        dispatcher: Arc<Dispatcher>,
        since: u64,
        subscription: Arc<CancellationToken>,
    ) -> Option<Self> {
        let delivery = dispatcher.next(Position::Revision(since)).await?;
        let slot = if delivery.size > LARGE_BATCH_BYTES {
            Some(dispatcher.slots.acquire().await)
        } else {
            None
        };
        Some(Self {
            dispatcher,
            delivery,
            slot,
            _subscription: subscription,
        })
    }

    /// Returns the next bytes to send. `None` ends the stream, and the node then resumes after the
    /// last batch that it received completely.
    async fn next(mut self) -> Option<(Bytes, Self)> {
        if self.delivery.is_sent() {
            drop(self.slot.take());
            let position = Position::Cursor(self.delivery.cursor);
            self.delivery = self.dispatcher.next(position).await?;
        }
        Some((self.delivery.next_bytes()?, self))
    }
}
