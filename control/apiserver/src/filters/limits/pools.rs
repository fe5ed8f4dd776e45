//! Charges an authorized request to the server's shared pools (`docs/project/pools.md`):
//!
//! - `admit_response` checks `outbox`, the memory of responses that clients have not read yet.
//! - `open_stream` takes a slot in `streams`, which limits the number of long-running requests.
//! - `read_body` charges `inbox`, the memory of request bodies.
//!
//! A request is charged to its *holder*: its user, the namespace of a service account, or the
//! address of an anonymous client. When a pool is full, the holder that uses the most of it is
//! refused, or one of its requests is aborted to make room.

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

/// Takes a stream slot for a watch, another long-running request, or a connection upgrade. A
/// request that multiplexes the watches of several resources counts as one watch.
pub(crate) fn open_stream(
    limits: &Limits,
    context: &RequestContext,
    holder: &Holder,
    request: &mut Request<Body>,
) -> Result<Option<StreamSlot>, ApiError> {
    let kind = if context.info.verb == "watch" || context.multiplexed_watches.is_some() {
        // A long query costs more, because a watch keeps its parsed selectors in memory.
        let query_length = request.uri().query().map_or(0, str::len);
        Kind::Watch(query_length)
    } else if context.is_long_running() || wants_upgrade(request.headers()) {
        Kind::Session
    } else {
        return Ok(None);
    };
    // A node's stream must be aborted if its credentials are revoked, which works only while this
    // handle exists. `streams.open` copies the handle from the extensions into the slot.
    if let Some(node_credentials) = &context.revocable {
        request.extensions_mut().insert(node_credentials.clone());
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
    if is_for_aggregated_api(limits, context) {
        return Ok(None);
    }
    let Ok(mut charge) = limits.inbox.open(holder, &context.headers) else {
        return Err(ReadError::OverShare);
    };
    let unread = std::mem::take(request.body_mut());
    let bytes = body::read_charged(unread, Some(&mut charge)).await?;
    *request.body_mut() = body::full(bytes);
    Ok(Some(charge))
}

fn is_for_aggregated_api(limits: &Limits, context: &RequestContext) -> bool {
    let is_served_here = matches!(context.info.route, Route::Kind(..));
    if is_served_here {
        return false;
    }
    let Some((group, version)) = context.info.group_version_to_proxy() else {
        return false;
    };
    aggregation::remote(&limits.store.snapshot(), group, version).is_some()
}

/// Runs `wait`, but fails with 429 if the inbox meanwhile revokes `charge`, to give its memory to
/// another holder.
pub(crate) async fn unless_revoked<T>(
    charge: Option<&Charge<'_>>,
    wait: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    // Without a charge, this future yields `None`, which disables its branch below.
    let revoked = OptionFuture::from(charge.map(Charge::revoked));
    tokio::select! {
        biased;
        result = wait => result,
        Some(()) = revoked => Err(ReadError::OverShare.into()),
    }
}
