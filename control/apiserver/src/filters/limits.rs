//! Runs a request's handler within the server's limits (`docs/project/pools.md`).
//!
//! Resources are charged to the request's *holder*. That is normally its user. For a service
//! account it is the namespace, and for an anonymous client the address.
//!
//! A long-running request, such as a watch or an exec session, holds one of a limited number of
//! stream slots until its response is complete. A watch also needs a seat while it starts. Any other
//! request has a deadline, and acquires in order: memory for its body, memory for decoding, and a
//! seat of API Priority and Fairness.

mod decoding;
mod pools;
mod timeout;

use crate::connection::body::{self, Body};
use crate::connection::inbox::Inbox;
use crate::connection::outbox::{Outbox, Seat};
use crate::connection::streams::Streams;
use crate::filters::flow::FlowControl;
use crate::filters::flow::schema::Schema;
use crate::metrics::{self, Metrics};
use crate::request::context::RequestContext;
use crate::request::decoding::DecodingBudgets;
use crate::request::info::Route;
use crate::request::offload;
use caravel_api::ApiError;
use caravel_store::Store;
use http::{Request, Response};
use std::sync::Arc;
use timeout::timed_out;

/// The pools and queues that requests share.
pub(crate) struct Limits {
    pub store: Store,
    /// Limits the memory of responses that clients have not read yet.
    pub outbox: Arc<Outbox>,
    pub streams: Arc<Streams>,
    /// Limits the memory of request bodies.
    pub inbox: Arc<Inbox>,
    pub decoding: Arc<DecodingBudgets>,
    pub flow_control: FlowControl,
    pub metrics: Arc<Metrics>,
}

/// Acquires what the request needs, and runs `handler`. `flow_schema` is an output: the request's
/// FlowSchema is stored there once it is known, even if the request is then refused.
pub(super) async fn enforce<F>(
    limits: &Limits,
    context: &RequestContext,
    flow_schema: &mut Option<Arc<Schema>>,
    mut request: Request<Body>,
    handler: impl FnOnce(Request<Body>) -> F,
) -> Result<Response<Body>, ApiError>
where
    F: Future<Output = Result<Response<Body>, ApiError>>,
{
    let holder = context.holder();
    // Large requests are moved off the async workers. That work is charged to the holder too.
    offload::charge_to(holder.clone());
    let count_termination =
        |error: &ApiError| metrics::terminated(&limits.metrics, context, "apiserver", error);
    // Reject the request if its holder has too many unread responses.
    pools::admit_response(limits, context, &holder).inspect_err(count_termination)?;
    // This is `None` unless the request is long-running or upgrades its connection.
    let slot = pools::open_stream(limits, context, &holder, &mut request)
        .inspect_err(count_termination)?;
    let classify = || {
        let snapshot = limits.store.snapshot();
        limits
            .flow_control
            .classify(&snapshot, &context.user, &context.info)
    };
    if context.is_long_running() {
        let mut permit = None;
        if context.info.verb == "watch" {
            let (schema, is_later_page) = (flow_schema.insert(classify()), false);
            let wait_for_seat =
                limits
                    .flow_control
                    .enter(schema, &context.user, &context.info, is_later_page);
            let entered = wait_for_seat.await.inspect_err(count_termination)?;
            // An aggregated API's watch is admitted here, but is the work of another server.
            permit = matches!(context.info.route, Route::Kind(..)).then_some(entered);
        }
        let response = handler(request).await?;
        // The response has a `Seat` if it begins with initial objects.
        if let Some(seat) = response.extensions().get::<Seat>() {
            seat.hold(permit);
        }
        // The body keeps the slot until it has been sent.
        return Ok(response.map(|stream| body::with_guard(stream, slot)));
    }
    let deadline = timeout::deadline(context)?;
    let schema = flow_schema.insert(classify());
    let is_later_page = context.info.verb == "list" && context.query.text("continue").is_some();

    // The body is read before the seat is taken, so that a slow sender holds no seat.
    let read_body = pools::read_body(limits, context, holder.clone(), &mut request);
    let body_memory = tokio::time::timeout(deadline, read_body)
        .await
        .map_err(timed_out)
        .and_then(|read| read.map_err(ApiError::from))
        .inspect_err(count_termination)?;

    // The request keeps its body in memory during the next three waits. If that memory runs short,
    // the server may take it away in favour of a holder that uses less. `unless_revoked` then ends
    // the wait, and the request fails.
    let wait_for_memory = decoding::reserve(limits, context, &holder, &mut request, deadline);
    let decoding_memory = pools::unless_revoked(body_memory.as_ref(), wait_for_memory)
        .await
        .inspect_err(count_termination)?;
    let wait_for_seat =
        limits
            .flow_control
            .enter(schema, &context.user, &context.info, is_later_page);
    let seat = pools::unless_revoked(body_memory.as_ref(), wait_for_seat)
        .await
        .inspect_err(count_termination)?;
    // Only a few requests at a time may work on an object that takes megabytes once decoded.
    // Such a request waits for its turn here, and any other continues at once.
    let _turn = pools::unless_revoked(
        body_memory.as_ref(),
        decoding_memory.wait_for_turn(context, deadline),
    )
    .await
    .inspect_err(count_termination)?;

    let is_mutating = !matches!(context.method, http::Method::GET | http::Method::HEAD);
    let _in_flight = limits.metrics.requests.in_flight(is_mutating);
    let handled = tokio::time::timeout(deadline, handler(request))
        .await
        .map_err(timed_out)
        .inspect_err(count_termination)?;
    let mut response = handled?;
    if context.info.verb == "list" {
        // A list keeps its seat while its body is sent, because sending is most of a list's cost.
        response
            .extensions_mut()
            .get_or_insert_default::<Seat>()
            .hold(seat);
    }
    Ok(response)
}
