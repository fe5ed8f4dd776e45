//! One request: check it, route it, pass it to a pod and the response back.

mod access;
mod annotated;

use std::sync::Arc;

use caravel_gateway::cors;
use caravel_ingress_rules::{Backend, Options, Refusal, Table, acme, path};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};

use crate::access_log::Line;
use crate::backend_tls::BackendTls;
use crate::backlog::Backlog;
use crate::body::{self, Body, Cut};
use crate::connection::Connection;
use crate::destination::Destination;
use crate::headers;
use crate::routes::Target;
use crate::shares::{Account, BACKEND_COST, Full, size_of_headers};
use crate::spawn;
use crate::state::State;

/// The tasks and the state of a request, beside its head. Its connection to a pod counts too, so that a client's share ends before a
/// namespace's.
const REQUEST_COST: usize = (8 << 10) + BACKEND_COST;

/// A request to the ports of Ingresses.
pub(crate) async fn handle(
    connection: &Arc<Connection>,
    state: &State,
    request: Request<Incoming>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let host = match admit(&head) {
        Ok(host) => host,
        Err(refusal) => return *refusal,
    };
    let name = headers::host_name(&host);
    let (challenges, account) = (&connection.shared.challenges, &connection.account);
    if let Some(response) = challenges.respond(account, None, &name, &head).await {
        return response;
    }
    let (client, table) = (connection.client_of(&head), &state.routes.table);
    let Some(route) = table.find(&name, head.uri.path()) else {
        return not_found();
    };
    let (backend, canary) = (route.backend, table.canary(&route));
    let started = Instant::now();
    let logged = (backend.options.access_log).then(|| (head.method.clone(), head.uri.clone()));
    let options = &*backend.options;
    let has_certificate = || table.secret(&name).is_some();
    let is_forced = options.force_ssl_redirect && !headers::claims_https(&head);
    let redirects = !client.is_tls
        && (is_forced || options.ssl_redirect && has_certificate())
        && !head.uri.path().starts_with(acme::PATH);
    let cors = options.cors.as_ref();
    let cors = cors.map(|cors| cors.headers(&head.method, &head.headers));
    let mut response = if redirects {
        redirect(&name, &head.uri)
    } else if let Some(why) = route.refusal {
        refused(why)
    } else if !options.may_admit(client.ip)
        || evades(table, backend, &name, head.uri.path(), client.ip)
    {
        refused(Refusal::Closed)
    } else if cors.is_some() && cors::is_preflight(&head.method, &head.headers) {
        page(StatusCode::NO_CONTENT, "")
    } else if options.features.is_some() || canary.is_some() {
        let (routes, host, name) = (&state.routes, &host, &name);
        let request = annotated::Annotated {
            connection,
            routes,
            route,
            canary,
            host,
            name,
            client,
        };
        Box::pin(request.serve(head, body)).await
    } else if let Some(target) = state.routes.target(backend) {
        let destination = destination(options, target);
        let modify = |request: &mut Request<Body>| {
            if let Some(host) = &options.backend_host {
                headers::set_host(request, host);
            }
        };
        let (namespace, request) = (&backend.ingress.namespace, Request::from_parts(head, body));
        let arrival = target.counter.arrival(started);
        let response = pass(connection, namespace, &destination, &host, request, modify).await;
        arrival.answered(response.status());
        response
    } else {
        not_found()
    };
    if let Some(cors) = cors {
        cors::apply(cors, response.headers_mut());
    }
    if let Some((method, uri)) = logged {
        connection.shared.access_log.write(&Line {
            ingress: &backend.ingress,
            client: client.ip,
            method,
            host: &name,
            uri,
            status: response.status(),
            took: started.elapsed(),
        });
    }
    response
}

/// `//admin` matches the rule for `/`, and must not get around the one that guards `/admin`.
fn evades(
    table: &Table,
    matched: &Backend,
    host: &str,
    path: &str,
    client: std::net::IpAddr,
) -> bool {
    let spellings = path::other_spellings(path);
    let mut meant = spellings.iter().filter_map(|path| table.find(host, path));
    meant.any(|route| {
        let options = &route.backend.options;
        let is_guarded =
            route.refusal.is_some() || !options.admits(client) || options.checks_requests();
        is_guarded && route.backend.ingress != matched.ingress
    })
}

fn destination(options: &Options, target: &Target) -> Destination {
    Destination {
        upstream: target.upstream.read().clone(),
        counter: target.counter.clone(),
        tls: options.backend_tls.then(BackendTls::unverified),
        is_grpc: options.is_grpc,
        max_body: options.max_body,
        timeout: options.timeout,
    }
}

fn refused(why: Refusal) -> Response<Body> {
    match why {
        Refusal::TooCostly => closing(
            StatusCode::BAD_REQUEST,
            "the path is too long for this host's regular expressions\n",
        ),
        Refusal::LineBreak => closing(
            StatusCode::BAD_REQUEST,
            "the path must not contain a line break\n",
        ),
        Refusal::Closed => closing(StatusCode::FORBIDDEN, "403 forbidden\n"),
    }
}

/// The host of a request that may be routed, or the response that refuses it.
pub(crate) fn admit(head: &Parts) -> Result<Authority, Box<Response<Body>>> {
    let host = headers::check(head).map_err(|why| closing(StatusCode::BAD_REQUEST, why))?;
    if headers::is_looping(head) {
        let why = "the request keeps returning to this proxy\n";
        return Err(page(StatusCode::LOOP_DETECTED, why).into());
    }
    Ok(host)
}

/// `namespace` pays for the connection to the pod. `modify` gets the request after the proxy's own changes.
pub(crate) async fn pass(
    connection: &Arc<Connection>,
    namespace: &str,
    destination: &Destination,
    host: &Authority,
    request: Request<Incoming>,
    modify: impl FnOnce(&mut Request<Body>),
) -> Response<Body> {
    let Destination {
        ref upstream,
        max_body,
        timeout,
        ..
    } = *destination;
    let (mut head, body) = request.into_parts();
    if body.size_hint().lower() > max_body {
        return refusal(Cut::TooLarge);
    }
    if upstream.addresses.is_empty() && !upstream.can_sleep && upstream.external.is_none() {
        destination.counter.refused();
        return page(StatusCode::SERVICE_UNAVAILABLE, "no endpoints available\n");
    }
    let is_forwarded = head.extensions.get::<headers::Forwarded>().is_some();
    let on_behalf = is_forwarded.then(|| connection.account.for_namespace(namespace).ok());
    let on_behalf = on_behalf.flatten();
    let account = on_behalf.as_ref().unwrap_or(&connection.account);
    let target = head.uri.path_and_query().map_or(0, |it| it.as_str().len());
    let size =
        target + host.as_str().len() + head.method.as_str().len() + size_of_headers(&head.headers);
    let mut backlog = Backlog::new(account, &connection.account, head.version);
    let (Ok(charge), Ok(())) = (
        account.charge(REQUEST_COST + size),
        backlog.hold(body.size_hint().upper()),
    ) else {
        return if is_forwarded {
            namespace_is_full()
        } else {
            refusal(Cut::OverShare)
        };
    };
    let open = connection.shared.held.loads.open(&upstream.load);
    let charge = (charge, open, destination.counter.begin());
    let mut woken = None;
    if destination.is_asleep() {
        let (_busy, shared) = (connection.track(timeout), &connection.shared);
        match Box::pin(destination.wake(&shared.held, &shared.pool, namespace)).await {
            Ok(pods) => woken = Some(pods),
            Err(refusal) => return unwoken(refusal),
        }
    }
    if let Some(external) = &upstream.external {
        let _busy = connection.track(timeout);
        let addresses = Box::pin(external.addresses(&connection.shared.egress));
        match timeout_at(Instant::now() + timeout, addresses).await {
            Ok(Ok(addresses)) => woken = Some(addresses),
            Ok(Err(why)) => return page(StatusCode::SERVICE_UNAVAILABLE, why),
            Err(_) => return timed_out(),
        }
    }
    let pods = woken.as_deref().unwrap_or(&upstream.addresses);
    let upgrade = (head.extensions.remove::<OnUpgrade>()).filter(|_| headers::is_websocket(&head));
    let http2 =
        upgrade.is_none() && (upstream.h2c || destination.is_grpc || headers::is_grpc(&head));
    if headers::forward(&mut head, host, connection.client, http2).is_err() {
        return closing(StatusCode::BAD_REQUEST, "the request cannot be forwarded\n");
    }
    let progress = connection.track(timeout);
    let body = body::limited(body, max_body, timeout, progress.clone(), backlog);
    let mut request = Request::from_parts(head, body);
    modify(&mut request);
    let (pool, tls) = (&connection.shared.pool, destination.tls.as_ref());
    let mut sent = std::pin::pin!(pool.send(namespace, pods, tls, request));
    // An upload that goes on is no silence of the backend.
    let deadline = || progress.lock().last_frame + timeout;
    let result = loop {
        match timeout_at(deadline(), &mut sent).await {
            Ok(result) => break result,
            Err(_) if Instant::now() < deadline() => {}
            Err(_) => return timed_out(),
        }
    };
    let cut = progress.lock().cut;
    let (mut response, lease) = match (result, cut) {
        (Ok(sent), _) => sent,
        (Err(_), Some(cut)) => return refusal(cut),
        (Err(error), None) if error.is::<Full>() => return namespace_is_full(),
        (Err(error), None) => {
            let cause = error.source().map(ToString::to_string).unwrap_or_default();
            let message =
                format_args!("a backend of {host} in {namespace} failed: {error} {cause}");
            connection.shared.failures.log(message);
            return page(StatusCode::BAD_GATEWAY, "the backend cannot be reached\n");
        }
    };
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let Some(upgrade) = upgrade else {
            return page(
                StatusCode::BAD_GATEWAY,
                "the backend switched protocols unasked\n",
            );
        };
        tunnel(
            connection.clone(),
            (lease.account.clone(), (lease, charge)),
            upgrade,
            hyper::upgrade::on(&mut response),
        );
        return response.map(|_| body::text(""));
    }
    if response.headers().contains_key(header::TRANSFER_ENCODING) {
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    headers::remove_hop_by_hop(response.headers_mut());
    let backlog = Backlog::new(account, &lease.account, response.version());
    // An HTTP/1.0 backend must not end the client's keep-alive.
    *response.version_mut() = http::Version::HTTP_11;
    let progress = progress.clone();
    let response = response.map(|body| body::limited(body, u64::MAX, timeout, progress, backlog));
    response.map(|body| body::holding(body, (lease, charge)))
}

fn tunnel(
    connection: Arc<Connection>,
    (backend, charge): (Arc<Account>, impl Send + 'static),
    client: OnUpgrade,
    pod: OnUpgrade,
) {
    spawn::serving(connection.account.clone(), async move {
        connection.account.upgraded();
        backend.upgraded();
        if let Ok((client, pod)) = tokio::try_join!(client, pod) {
            let (mut client, mut pod) = (TokioIo::new(client), TokioIo::new(pod));
            let copy = tokio::io::copy_bidirectional(&mut client, &mut pod);
            backend.end.run_until_cancelled(copy).await;
        }
        drop((connection, charge));
    });
}

fn redirect(host: &str, uri: &http::Uri) -> Response<Body> {
    let target = uri.path_and_query().map_or("/", |it| it.as_str());
    let mut response = page(StatusCode::PERMANENT_REDIRECT, "");
    let location = HeaderValue::try_from(format!("https://{host}{target}"));
    response
        .headers_mut()
        .extend(location.map(|it| (header::LOCATION, it)));
    response
}

pub(crate) fn not_found() -> Response<Body> {
    page(StatusCode::NOT_FOUND, "404 page not found\n")
}

pub(crate) fn timed_out() -> Response<Body> {
    page(
        StatusCode::GATEWAY_TIMEOUT,
        "the backend did not respond in time\n",
    )
}

fn refusal(cut: Cut) -> Response<Body> {
    match cut {
        Cut::TooLarge => closing(
            StatusCode::PAYLOAD_TOO_LARGE,
            "the request body is too large\n",
        ),
        Cut::Stalled => closing(
            StatusCode::REQUEST_TIMEOUT,
            "the request body did not arrive in time\n",
        ),
        Cut::OverShare => retry_later(closing(
            StatusCode::TOO_MANY_REQUESTS,
            "too many open requests from this address\n",
        )),
    }
}

fn unwoken(refusal: crate::hold::Refusal) -> Response<Body> {
    let (status, text) = refusal.page();
    retry_later(page(status, text))
}

fn namespace_is_full() -> Response<Body> {
    let why = "too many open requests to this namespace\n";
    retry_later(page(StatusCode::SERVICE_UNAVAILABLE, why))
}

fn retry_later(mut response: Response<Body>) -> Response<Body> {
    response
        .headers_mut()
        .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

/// What follows on the connection may be the rest of this request.
pub(crate) fn closing(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = page(status, text);
    response
        .headers_mut()
        .insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}

pub(crate) fn page(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = Response::new(body::text(text));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
