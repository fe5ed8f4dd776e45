//! Runs a request's handler within the server's limits (`docs/project/pools.md`).
//!
//! Resources are charged to the request's *holder*. That is normally its user. For a service
//! account it is the namespace, and for an anonymous client the address.
//!
//! A long-running request, such as a watch or an exec session, holds one of a limited number of
//! *stream slots* until its response is complete. Any other request has a deadline, and acquires
//! these things in order:
//!
//! 1. Memory for its body. The server revokes this *charge* if a holder that uses less memory needs
//!    the space.
//! 2. Memory for decoding its object.
//! 3. A seat of API Priority and Fairness.
//! 4. If its object takes megabytes once decoded, a *turn*: one of the few permits to work on such
//!    an object.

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

/// Acquires what the request needs, and runs `handler`. It sets `flow_schema` even if the request
/// is then refused.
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
    offload::charge_to(holder.clone());
    let count_termination =
        |error: &ApiError| metrics::terminated(&limits.metrics, context, "apiserver", error);
    // Reject the request if its holder has too many unread responses.
    pools::admit_response(limits, context, &holder).inspect_err(count_termination)?;
    let slot = pools::open_stream(limits, context, &holder, &mut request)
        .inspect_err(count_termination)?;
    if context.is_long_running() {
        let response = handler(request).await?;
        // The body keeps the slot until it has been sent.
        return Ok(response.map(|stream| body::with_guard(stream, slot)));
    }
    let deadline = timeout::deadline(context)?;
    let schema = flow_schema.insert(limits.flow_control.classify(
        &limits.store.snapshot(),
        &context.user,
        &context.info,
    ));
    let continues = context.info.verb == "list" && context.query.text("continue").is_some();
    // The body is read before the seat is taken, so that a slow sender holds no seat.
    let charge = tokio::time::timeout(
        deadline,
        pools::read_body(limits, context, holder.clone(), &mut request),
    );
    let charge = charge
        .await
        .map_err(timed_out)
        .and_then(|read| read.map_err(ApiError::from))
        .inspect_err(count_termination)?;
    let reservation = decoding::reserve(limits, context, &holder, &mut request, deadline);
    let reserved = pools::unless_revoked(charge.as_ref(), reservation)
        .await
        .inspect_err(count_termination)?;
    let seat = limits
        .flow_control
        .enter(schema, &context.user, &context.info, continues);
    let permit = pools::unless_revoked(charge.as_ref(), seat)
        .await
        .inspect_err(count_termination)?;
    let _turn = pools::unless_revoked(charge.as_ref(), reserved.turn(context, deadline))
        .await
        .inspect_err(count_termination)?;
    let is_mutating = !matches!(context.method, http::Method::GET | http::Method::HEAD);
    let _counted = limits.metrics.requests.in_flight(is_mutating);
    let mut response = tokio::time::timeout(deadline, handler(request))
        .await
        .map_err(timed_out)
        .inspect_err(count_termination)??;
    if context.info.verb == "list" {
        // A list keeps its seat while its body is sent, because sending is most of a list's cost.
        response.extensions_mut().insert(Seat(Arc::new(permit)));
    }
    Ok(response)
}
