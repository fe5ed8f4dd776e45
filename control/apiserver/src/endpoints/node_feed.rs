//! Serves the node feed (ADR 87). A stream only passes on the bytes that the dispatcher gives it.

use crate::connection::body::{Body, BoxError};
use crate::connection::outbox::Pace;
use crate::connection::streams::Abort;
use crate::encoding::respond;
use crate::endpoints::verbs::watch::ended;
use crate::request::context::RequestContext;
use crate::request::freshness;
use crate::request::retry_after::too_many_requests;
use crate::server::ApiServer;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_feed::{Delivery, MEDIA_TYPE, SINCE};
use futures::StreamExt as _;
use http::{Method, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub(crate) mod dispatcher;
mod slots;
mod view;

use dispatcher::{Dispatcher, Position};
use slots::Slot;

/// A first batch of more bytes needs a slot.
const LARGE: usize = 256 << 10;
/// A request that has waited this long for its first batch gets 429. Nodes wait longer.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// As for a watch, a stream lasts one to two times this many seconds. The node is then authorized again.
const LIFETIME: u64 = 1800;

struct Stream {
    dispatcher: Arc<Dispatcher>,
    delivery: Delivery,
    slot: Option<Slot>,
    _subscription: Arc<CancellationToken>,
}

pub(crate) async fn serve(
    api: &ApiServer,
    context: &RequestContext,
    abort: Option<Abort>,
) -> Result<Response<Body>, ApiError> {
    if context.method != Method::GET {
        return Err(ApiError::method_not_allowed_here());
    }
    let since = context.query.text(SINCE).map_or(Ok(0), str::parse);
    let since = since.map_err(|_| ApiError::bad_request("since must be a revision"))?;
    let abort = abort.map(|abort| abort.0).unwrap_or_default();
    let subscription = api.node_feed.subscribe(context.holder(), abort);
    // The node may have seen any acknowledged write, on another server or through a watch.
    freshness::current(&api.store).await?;
    let opened = timeout(
        MAX_WAIT,
        Stream::open(api.node_feed.clone(), since, subscription),
    )
    .await;
    let stream = opened.ok().flatten().ok_or_else(|| too_many_requests(1))?;

    let lifetime = Duration::from_secs(LIFETIME + caravel_host::random::range(0..LIFETIME));
    let frames = futures::stream::unfold(stream, Stream::next)
        .map(|bytes| Ok::<_, BoxError>(Frame::data(bytes)))
        .take_until(ended(api, lifetime));
    let body = StreamBody::new(frames).boxed_unsync();
    let mut response = respond::stream(StatusCode::OK, MEDIA_TYPE, body);
    response.extensions_mut().insert(Pace::Lasting);
    Ok(response)
}

impl Stream {
    /// It runs before the response starts, so a client cannot stall the queue for slots by not reading.
    async fn open(
        dispatcher: Arc<Dispatcher>,
        since: u64,
        subscription: Arc<CancellationToken>,
    ) -> Option<Self> {
        let delivery = dispatcher.next(Position::Revision(since)).await?;
        let slot = if delivery.size > LARGE {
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

    /// `None` ends the stream, and the node resumes from its last whole batch.
    async fn next(mut self) -> Option<(Bytes, Self)> {
        if self.delivery.is_sent() {
            drop(self.slot.take());
            let position = Position::Cursor(self.delivery.cursor);
            self.delivery = self.dispatcher.next(position).await?;
        }
        Some((self.delivery.next_bytes()?, self))
    }
}
