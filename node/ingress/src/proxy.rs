//! Handles a request to an Ingress or a Gateway (ADR 77). The steps are numbered in the code:
//! identify the client, validate the host and path, match a route, check access and limits, count
//! the request for metrics, call the backend, and edit the response.

mod access;
mod affinity;
mod backend;
pub mod body;
pub mod buffering;
mod exchange;
pub mod forwarded;
mod guards;
pub mod headers;
pub mod hold;
pub mod http01;
mod matching;
pub mod page;
mod upgrade;

use std::sync::Arc;

use caravel_gateway::cors;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use tokio::time::{Instant, timeout_at};

use crate::routing::destination::Destination;
use crate::server::connection::Connection;
use crate::server::informational::Informational;
use crate::source::state::State;
use crate::telemetry::access_log::Line;
use body::Body;
use exchange::RequestContext;
use page::{ErrorPage, LocalResponse, TIMED_OUT};

pub(crate) use backend::Timeout;

pub(crate) async fn handle(
    connection: &Arc<Connection>,
    state: &State,
    informational: &Informational,
    request: Request<Body>,
) -> Result<Response<Body>, LocalResponse> {
    let (mut head, body) = request.into_parts();
    let started = connection.note_request();

    // 1. Identify the client. It is the connection's direct peer, unless that peer is a trusted
    // proxy whose headers name the real client.
    let peer = matching::peer(connection, state);
    let client =
        forwarded::read(&head.headers, peer, &state.settings.trusted_proxies).unwrap_or(peer);

    // 2. Validate the host and the path.
    let authority = headers::check(&mut head).map_err(ErrorPage::bad_request)?;
    if headers::is_looping(&head) {
        return Err(ErrorPage::new(
            StatusCode::LOOP_DETECTED,
            "the request keeps returning to this proxy\n",
        )
        .into());
    }
    let host = headers::host_name(&authority);

    // 3. Match a route. The cluster's own ACME challenges take precedence over every route.
    if let Some(response) = matching::challenge(connection, state, &host, &head).await {
        return Ok(response);
    }
    let (route, destination) = matching::find(
        connection,
        state,
        &client.request(&head, &authority, &host),
        client.port,
    )?;
    let cors_headers = route
        .cors
        .map(|(policy, _)| policy.headers(&head.method, &head.headers));
    let logged = route
        .options
        .access_log
        .then(|| (head.method.clone(), head.uri.clone()));

    let context = RequestContext {
        connection,
        state,
        informational,
        client,
        authority: &authority,
        host: &host,
        route: &route,
        started,
    };
    // Steps 4 to 6 are in `serve`. Its error is a response that the proxy itself gives.
    let mut response = serve(&context, destination, head, body)
        .await
        .unwrap_or_else(|local| *local);

    // 7. Edit and log the response, whether it came from the backend or from the proxy itself.
    let status = response.status();
    if let Some(cors_headers) = cors_headers {
        cors::apply(cors_headers, response.headers_mut());
    }
    route.change_response(status, response.headers_mut());
    if let Some((method, uri)) = logged {
        connection.shared.access_log.write(&Line {
            ingress: route.owner,
            client: client.ip,
            method,
            host: &host,
            uri,
            status,
            took: started.elapsed(),
        });
    }
    Ok(response)
}

async fn serve(
    context: &RequestContext<'_>,
    destination: Result<Destination<'_>, LocalResponse>,
    head: Parts,
    body: Body,
) -> Result<Response<Body>, LocalResponse> {
    // 4. Check access and limits. If the route has no backend to call, as with a redirect,
    // `destination` is an `Err` with the response. Such a response needs no authentication, but
    // `admit` must first allow the client's address.
    guards::admit(context, &head)?;
    let destination = destination?;
    // Apply the rate limits, reserve memory for the request, and then authenticate it.
    let admission = guards::reserve(context, &head, &body)?;
    let granted = access::check(context, &admission.account, &head).await?;

    // 5. Count the request. A tally holds this worker's request counts for the route and Service.
    let tally = context.connection.worker.tallies.of(destination.counter);
    let arrival = tally.arrival(context.started);

    // 6. Call the backend.
    let call = backend::Call {
        context,
        destination: &destination,
        tally: &tally,
        granted: granted.as_deref(),
    };
    let sent = match context.route.deadline.map(|limit| Instant::now() + limit) {
        None => call.send(admission, head, body).await,
        Some(deadline) => {
            let sent = Box::pin(timeout_at(deadline, call.send(admission, head, body))).await;
            match sent {
                Ok(Ok(response)) => Ok(response.map(|body| body::with_deadline(body, deadline))),
                Ok(Err(page)) => Err(page),
                Err(_elapsed) => Err(TIMED_OUT),
            }
        }
    };
    let mut response = sent.unwrap_or_else(|page| *LocalResponse::from(page));
    arrival.answered(response.status());
    if let Some(granted) = granted {
        granted.change_response(response.status(), response.headers_mut());
    }
    Ok(response)
}
