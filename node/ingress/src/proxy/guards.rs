//! The Ingress proxy's checks of a request that need no I/O: the HTTPS redirect, the client's
//! address, the client's rate limits and the client's share of the proxy's memory.

use std::sync::Arc;

use caravel_gateway::cors;
use http::StatusCode;
use http::request::Parts;
use http_body::Body as _;

use super::exchange::RequestContext;
use crate::limits::backlog::Backlog;
use crate::limits::rate_limit::Open;
use crate::limits::shares::{Account, BACKEND_COST, Charge, size_of_headers, size_of_target};
use crate::proxy::body::{AbortReason, Body};
use crate::proxy::page::{self, ErrorPage, FORBIDDEN, LocalResponse, NAMESPACE_IS_FULL};

/// The memory charged for a request, in addition to its head. `BACKEND_COST` is the cost of a
/// connection to a pod, which counts against the namespace's limit. The client pays it too, so that
/// one client reaches its own limit before it exhausts the namespace's.
const REQUEST_COST: usize = (8 << 10) + BACKEND_COST;
/// The status is 503, as in ingress-nginx.
const RATE_EXCEEDED: ErrorPage =
    ErrorPage::unavailable("this address exceeds the limit of this Ingress\n").temporary();

/// The memory and the rate limit slot that [`reserve`] has obtained for a request.
pub(super) struct Admission {
    /// The account that is charged for the request's memory: the client's, or the namespace's if
    /// the request comes from a trusted proxy, whose address stands for many clients.
    pub account: Arc<Account>,
    /// The charge for the request body's buffered data.
    pub backlog: Backlog,
    /// The request's memory charge and rate limit slot, to be kept until the response is complete.
    pub reservations: (Charge, Option<Open>),
}

/// Decides whether the request may go on. `Err` is the response that the proxy sends instead: a
/// redirect to HTTPS, a refusal, or the response to a CORS preflight.
pub(super) fn admit(context: &RequestContext<'_>, head: &Parts) -> Result<(), LocalResponse> {
    let route = context.route;
    if route.requires_https {
        let url = format!("https://{}{}", context.host, context.request(head).target());
        return Err(page::redirect(StatusCode::PERMANENT_REDIRECT, url));
    }
    // The route has a refusal if its rule is invalid, or refuses this request.
    if let Some(refusal) = route.refusal {
        return Err(refusal.into());
    }
    if !route.options.may_admit(context.client.ip) {
        return Err(FORBIDDEN.into());
    }
    match route.cors {
        Some((_, status)) if cors::is_preflight(&head.method, &head.headers) => {
            Err(ErrorPage::new(status, "").into())
        }
        _ => Ok(()),
    }
}

/// Applies the rate limits, and reserves memory for the request.
pub(super) fn reserve(
    context: &RequestContext<'_>,
    head: &Parts,
    body: &Body,
) -> Result<Admission, ErrorPage> {
    let rate_limit_slot = limit_rate(context)?;
    let connection_account = &context.connection.account;
    // Choose the account to charge, and the error page to send if that account is full.
    let (account, over_limit_page) = if context.client.is_forwarded {
        (
            connection_account
                .for_namespace(context.namespace())
                .map_err(|_| NAMESPACE_IS_FULL)?,
            NAMESPACE_IS_FULL,
        )
    } else {
        (connection_account.clone(), AbortReason::OverShare.into())
    };
    let request_line_size =
        head.method.as_str().len() + context.authority.as_str().len() + size_of_target(&head.uri);
    let size =
        REQUEST_COST + request_line_size + size_of_headers(&head.headers) + context.route.size();
    let charge = account.charge(size).map_err(|_| over_limit_page)?;
    // Charge for the body now, because its data may arrive before anything reads it.
    let mut backlog = Backlog::new(&account, connection_account, head.version);
    backlog
        .charge_in_advance(body.size_hint().upper())
        .map_err(|_| over_limit_page)?;
    Ok(Admission {
        account,
        backlog,
        reservations: (charge, rate_limit_slot),
    })
}

/// Applies the route's rate limits to the client's address. `Open` is the request's slot in those
/// limits. A route without limits needs no slot.
fn limit_rate(context: &RequestContext<'_>) -> Result<Option<Open>, ErrorPage> {
    let route = context.route;
    let Some(limits) = route
        .features()
        .and_then(|features| features.limits.as_ref())
    else {
        return Ok(None);
    };
    let Some(tenant) = context.state.routes.tenants.get(context.namespace()) else {
        return Ok(None);
    };
    let admitted = tenant.limiter.admit(
        &route.owner.name,
        limits,
        context.client.ip,
        context.started,
    );
    admitted.map_err(|_| RATE_EXCEEDED)
}
