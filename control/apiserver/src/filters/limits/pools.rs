//! Charges an authorized request to the server's shared pools (`docs/project/pools.md`):
//!
//! - The *outbox* limits the memory of responses that clients have not read yet.
//! - The *stream slots* limit the number of watches and other long-running requests.
//! - The *inbox* limits the memory of request bodies.
//!
//! The request is charged to its *holder*: its user, the namespace of a service account, or the
//! address of an anonymous client. When a pool is full, the holder that uses the most of it is
//! refused, or one of its requests is aborted to make room.
//!
//! A stream that multiplexes the watches of several resources counts as one watch.

use super::Limits;
use crate::connection::body::{self, Body, ReadError};
use crate::connection::holder::Holder;
use crate::connection::inbox::Charge;
use crate::connection::streams::{Kind, StreamSlot};
use crate::forwarding::aggregation;
use crate::outbound::kubelet::wants_upgrade;
use crate::request::context::RequestContext;
use crate::request::info::Route;
use caravel_api::ApiError;
use futures::future::OptionFuture;
use http::Request;
use http_body::Body as _;

/// Rejects a request whose holder has too many unread responses. For nodes and administrators,
/// only lists and watches are rejected.
pub(crate) fn admit_response(
    limits: &Limits,
    context: &RequestContext,
    holder: &Holder,
) -> Result<(), ApiError> {
    let is_trusted = context.user.is_master() || context.user.as_node().is_some();
    let is_collection = matches!(context.info.verb.as_str(), "list" | "watch")
        || context.multiplexed_watches.is_some();
    if is_trusted && !is_collection {
        return Ok(());
    }
    limits.outbox.admit(holder)
}

/// Takes a stream slot for a watch, another long-running request, or a connection upgrade.
pub(crate) fn open_stream(
    limits: &Limits,
    context: &RequestContext,
    holder: &Holder,
    request: &mut Request<Body>,
) -> Result<Option<StreamSlot>, ApiError> {
    let kind = if context.info.verb == "watch" || context.multiplexed_watches.is_some() {
        // The length of the query counts, because a watch keeps its parsed selectors in memory.
        Kind::Watch(request.uri().query().map_or(0, str::len))
    } else if context.is_long_running() || wants_upgrade(request.headers()) {
        Kind::Session
    } else {
        return Ok(None);
    };
    // A request with a node's credentials has a `revocable` handle. The slot keeps a clone, so that
    // the stream is aborted if those credentials are revoked.
    if let Some(revocable) = &context.revocable {
        request.extensions_mut().insert(revocable.clone());
    }
    let slot = limits
        .streams
        .open(kind, holder.clone(), request.extensions())?;
    if let Some(slot) = &slot {
        request.extensions_mut().insert(slot.clone());
    }
    Ok(slot)
}

/// Reads the body of a write into memory, and returns its charge in the inbox. A body for an
/// aggregated API is not read here, because it is streamed to that API's server.
pub(crate) async fn read_body<'a>(
    limits: &'a Limits,
    context: &RequestContext,
    holder: Holder,
    request: &mut Request<Body>,
) -> Result<Option<Charge<'a>>, ReadError> {
    let info = &context.info;
    let is_write = info.is_resource && !matches!(info.verb.as_str(), "get" | "list");
    // In-process requests have no client address. They and gRPC calls are not charged here.
    let is_from_socket = context.address.is_some() && !context.is_from_grpc;
    if !is_write || !is_from_socket || request.body().is_end_stream() {
        return Ok(None);
    }
    // A path that is not served by a known kind may belong to an aggregated API.
    if !matches!(info.route, Route::Kind(..))
        && let Some((group, version)) = info.group_version_to_proxy()
        && aggregation::remote(&limits.store.snapshot(), group, version).is_some()
    {
        return Ok(None);
    }
    let charge = limits.inbox.open(holder, &context.headers);
    let mut charge = charge.map_err(|_| ReadError::OverShare)?;
    let sent = std::mem::take(request.body_mut());
    *request.body_mut() = body::full(body::read_charged(sent, Some(&mut charge)).await?);
    Ok(Some(charge))
}

/// Runs `wait`, but fails with 429 if the inbox meanwhile takes back the memory that was charged
/// for the request's body.
pub(crate) async fn unless_revoked<T>(
    charge: Option<&Charge<'_>>,
    wait: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    tokio::select! {
        biased;
        done = wait => done,
        Some(()) = OptionFuture::from(charge.map(Charge::revoked)) => Err(ReadError::OverShare.into()),
    }
}
