//! The handler chain that every request passes through. [`run`] lists the filters in order.
//!
//! No filter may hold a request past its deadline. Upstream: apiserver/pkg/server/config.go
//! (`DefaultBuildHandlerChain`).

use crate::authentication::{revocation, sign_in};
use crate::authorization::views::View;
use crate::authorization::{allowed, decide};
use crate::connection::body::{self, Body};
use crate::connection::outbox::Seat;
use crate::connection::peer::Peer;
use crate::connection::streams::Abort;
use crate::connection::unread::UnreadBody;
use crate::encoding::respond;
use crate::endpoints::router;
use crate::filters::audit::{AuditContext, Outcome};
use crate::filters::decoding;
use crate::filters::flow::schema::Schema;
use crate::filters::metrics;
use crate::filters::pools;
use crate::grpc;
use crate::request::context::RequestContext;
use crate::request::info::Route;
use crate::request::negotiate::{self};
use crate::request::offload;
use crate::server::ApiServer;
use caravel_api::ApiError;
use caravel_auth::impersonation::{self, ImpersonationError};
use caravel_auth::{Attributes, AuthnError, Method, UserInfo, authn};
use caravel_store::Epoch;
use futures::FutureExt;
use http::{Request, Response, header};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A request that is neither a watch nor another long-running one is answered within this.
const DEADLINE: Duration = Duration::from_secs(60);
/// Longest path and query.
const MAX_URI: usize = 64 * 1024;

/// Answers one request, whatever happens.
pub(crate) async fn handle(api: &Arc<ApiServer>, request: Request<Body>) -> Response<Body> {
    if grpc::is_grpc(&request) {
        return Box::pin(grpc::call(api, request)).await;
    }
    if let Some(file) = api.ui.file(&request) {
        return file;
    }
    let started = Instant::now();
    let mut context = context(api, &request);
    let mut trail = AuditContext::begin(api.audit.as_ref(), &context, &request);
    let (request, unread) = UnreadBody::of(request);
    let mut flow = None;
    let outcome = AssertUnwindSafe(run(api, &mut context, &mut trail, &mut flow, request))
        .catch_unwind()
        .await;
    let (mut response, outcome) = match outcome {
        Ok(Ok(response)) => (response, Outcome::Answered),
        Ok(Err(error)) => (
            respond::error(&error, context.accepted),
            Outcome::Failed(Box::new(error)),
        ),
        Err(_) => {
            tracing::error!(path = %context.info.path, user = %context.user.name, "a request's handler panicked");
            let error = ApiError::internal(
                "This request caused apiserver to panic. Look in the logs for details.",
            );
            (respond::error(&error, context.accepted), Outcome::Panicked)
        }
    };
    trail.copy_response(&context, &mut response, &outcome).await;
    if negotiate::takes_gzip(&context.headers) && context.info.verb != "watch" {
        response = respond::gzip(response);
    }
    crate::endpoints::ui::isolate(&context, &mut response);
    response
        .headers_mut()
        .insert("audit-id", context.audit.clone());
    if let Some(schema) = flow {
        schema.identify(response.headers_mut());
    }
    response.extensions_mut().insert(context.holder());
    response = metrics::record(api, &context, response, started.elapsed());
    if let Some(name) = context.created.get() {
        trail.created(name);
    }
    respond::warn(&mut response, context.annotations.warnings.get_mut());
    for (key, value) in std::mem::take(context.annotations.audit.get_mut()) {
        trail.annotate(key, value);
    }
    let mut response = trail
        .answered(response, outcome, context.is_long_running())
        .await;
    unread.take(&mut response).await;
    context.keep_revocable(response)
}

pub(crate) fn context(api: &ApiServer, request: &Request<Body>) -> RequestContext {
    let mut context = RequestContext::new(&api.store, request);
    let feed = api.extra_routes.watch(&context.info.path);
    context.replaced_watches = feed.map(|(resources, _)| resources);
    context
}

/// The list.
async fn run(
    api: &Arc<ApiServer>,
    context: &mut RequestContext,
    trail: &mut AuditContext,
    flow: &mut Option<Arc<Schema>>,
    mut request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    if sign_in::serves(&context.info.path) {
        trail.authenticated(context).await;
        return Box::pin(sign_in::serve(api, context, request)).await;
    }
    admit(api, context, trail, &mut request).await?;
    trail.copy_request(context, &mut request);
    in_touch(api, context)?;
    negotiate_form(context)?;
    let holder = context.holder();
    offload::charge_to(holder.clone());
    let terminated = |error: &ApiError| metrics::terminated(api, context, "apiserver", error);
    pools::admit_response(api, context, &holder).inspect_err(terminated)?;
    let slot = pools::open_stream(api, context, &holder, &mut request).inspect_err(terminated)?;
    if context.is_long_running() {
        let response = router::route(api, context, request).await?;
        return Ok(response.map(|stream| body::keeping(stream, slot)));
    }
    let deadline = deadline(context)?;
    let schema = flow.insert(api.flow.classify(
        &api.store.snapshot(),
        &context.user,
        &context.info,
    ));
    let continues = context.info.verb == "list" && context.query.text("continue").is_some();
    // Before the seat, so that a slow sender holds none.
    let charge = tokio::time::timeout(
        deadline,
        pools::read_body(api, context, holder.clone(), &mut request),
    );
    let charge = charge
        .await
        .map_err(timed_out)
        .and_then(|read| read.map_err(ApiError::from))
        .inspect_err(terminated)?;
    let reservation = decoding::reserve(api, context, &holder, &mut request, deadline);
    let reserved = pools::unless_revoked(charge.as_ref(), reservation)
        .await
        .inspect_err(terminated)?;
    let seat = api
        .flow
        .enter(schema, &context.user, &context.info, continues);
    let permit = pools::unless_revoked(charge.as_ref(), seat)
        .await
        .inspect_err(terminated)?;
    let _turn = pools::unless_revoked(charge.as_ref(), reserved.turn(context, deadline))
        .await
        .inspect_err(terminated)?;
    let _counted = api.metrics.in_flight(!matches!(
        context.method,
        http::Method::GET | http::Method::HEAD
    ));
    let mut response = tokio::time::timeout(deadline, router::route(api, context, request))
        .await
        .map_err(timed_out)
        .inspect_err(terminated)??;
    if context.info.verb == "list" {
        response.extensions_mut().insert(Seat(Arc::new(permit)));
    }
    Ok(response)
}

fn timed_out(_: tokio::time::error::Elapsed) -> ApiError {
    ApiError::timeout("request did not complete within the allotted timeout", 0)
}

/// A client may shorten the deadline with the parameter `timeout`.
fn deadline(context: &RequestContext) -> Result<Duration, ApiError> {
    let Some(text) = context.query.text("timeout") else {
        return Ok(DEADLINE);
    };
    let Ok(asked) = caravel_api::duration::parse(text) else {
        // Release 0.2.0 ignored the parameter, so its clients may send `30` or `1d`.
        if text.starts_with(|first: char| first.is_ascii_digit()) {
            context
                .annotations
                .warn("the timeout in the request URL is ignored: use a duration such as 30s");
            return Ok(DEADLINE);
        }
        let text = caravel_api::field::abbreviated(text);
        return Err(ApiError::bad_request(format!(
            "invalid timeout specified in the request URL - time: invalid duration {text:?}"
        )));
    };
    let asked = Duration::try_from(asked)
        .ok()
        .filter(|asked| !asked.is_zero());
    Ok(asked.map_or(DEADLINE, |asked| asked.min(DEADLINE)))
}

/// A server that has lost its cluster would answer from long ago; health, metrics and version tell of itself.
fn in_touch(api: &ApiServer, context: &RequestContext) -> Result<(), ApiError> {
    let of_itself = ["/livez", "/readyz", "/healthz", "/metrics", "/version"];
    if *api.store.contact().borrow()
        || of_itself
            .iter()
            .any(|own| context.info.path.starts_with(own))
    {
        return Ok(());
    }
    Err(ApiError::unavailable(
        "this server cannot reach a majority of the servers; try another server",
    ))
}

/// Who asks, and whether they may.
pub(crate) async fn admit(
    api: &ApiServer,
    context: &mut RequestContext,
    trail: &mut AuditContext,
    request: &mut Request<Body>,
) -> Result<(), ApiError> {
    limit_uri(request)?;
    authenticate(api, context, request.extensions()).await?;
    trail.authenticated(context).await;
    impersonate(api, context, trail)?;
    authorize(api, context, trail)
}

fn limit_uri(request: &Request<Body>) -> Result<(), ApiError> {
    let length = request
        .uri()
        .path_and_query()
        .map_or(0, |text| text.as_str().len());
    if length > MAX_URI {
        Err(ApiError::new(
            414,
            "RequestURITooLong",
            "the request URI is too long",
        ))
    } else {
        Ok(())
    }
}

/// After a failure, the user is anonymous.
pub(crate) async fn authenticate(
    api: &ApiServer,
    context: &mut RequestContext,
    extensions: &http::Extensions,
) -> Result<(), ApiError> {
    identify(api, context, extensions).await?;
    let machine = revocation::check(&api.store.snapshot(), &context.user).map_err(|revoked| {
        context.user = UserInfo::anonymous();
        // A revoked machine retries many times a second, for as long as it runs.
        tracing::debug!(%revoked, "unauthenticated");
        ApiError::unauthorized()
    })?;
    if let Some((machine, Abort(abort))) = machine.zip(extensions.get::<Abort>()) {
        context.revocable = Some(api.machine_requests.add(machine, abort.clone()));
    }
    Ok(())
}

async fn identify(
    api: &ApiServer,
    context: &mut RequestContext,
    extensions: &http::Extensions,
) -> Result<(), ApiError> {
    let peer = extensions.get::<Peer>();
    let certificates = peer.map(|peer| &*peer.certificates).unwrap_or_default();
    // A caller in this process may bring its identity; nothing that came over a socket can.
    if let Some(user) = extensions.get::<UserInfo>() {
        context.user = user.clone();
        context.epoch = extensions.get::<Epoch>().copied();
        return Ok(());
    }
    let observe_expiry = || {
        if let Some(left) = peer.and_then(Peer::remaining_validity) {
            api.series
                .certificate_expiration
                .observe(left.as_secs_f64());
        }
    };
    let proxied = context.headers.contains_key("x-remote-user");
    if let Some(user) = peer.filter(|_| !proxied).and_then(Peer::known) {
        observe_expiry();
        context.user = user;
        context.headers.remove(header::AUTHORIZATION);
        return Ok(());
    }
    let found = api.authenticator.authenticate(
        &context.headers,
        certificates,
        &View(&api.store.snapshot()),
    );
    let refused = |error: &str| {
        let path = caravel_api::field::abbreviated(&context.info.path);
        tracing::info!(?error, %path, "unauthenticated");
        ApiError::unauthorized()
    };
    match found {
        Ok(Some(found)) => {
            if let Some(peer) = peer.filter(|_| found.method == Method::Certificate) {
                peer.remember(&found.user);
                observe_expiry();
            }
            context.user = found.user;
        }
        Ok(None) if api.authentication.allows_anonymous(&context.info.path) => {}
        Ok(None) => return Err(refused("anonymous requests to this path are disabled")),
        Err(error @ AuthnError::Token(_)) => {
            let token = authn::bearer(&context.headers).ok().flatten();
            let token = token.unwrap_or_default();
            let user = Box::pin(api.authentication.authenticate(&token)).await;
            let user = user.unwrap_or_else(|| Err(error.to_string()));
            context.user = user.map_err(|error| refused(&error))?;
        }
        Err(error) => return Err(refused(&error.to_string())),
    }
    context.headers.remove(header::AUTHORIZATION);
    Ok(())
}

fn impersonate(
    api: &ApiServer,
    context: &mut RequestContext,
    trail: &mut AuditContext,
) -> Result<(), ApiError> {
    let refused = |error: ImpersonationError| match error {
        ImpersonationError::Forbidden(message) => ApiError::new(403, "Forbidden", message),
        error @ (ImpersonationError::NoUser(_) | ImpersonationError::Unreadable(_)) => {
            ApiError::internal(error)
        }
    };
    let Some(wanted) = impersonation::requested(&context.headers).map_err(refused)? else {
        return Ok(());
    };
    let snapshot = api.store.snapshot();
    context.user =
        impersonation::impersonate(&context.user, wanted, &View(&snapshot)).map_err(refused)?;
    trail.impersonates(&context.user);
    Ok(())
}

fn authorize(
    api: &ApiServer,
    context: &RequestContext,
    trail: &mut AuditContext,
) -> Result<(), ApiError> {
    let mut check = |attributes: Attributes<'_>| {
        let decision = decide(api, &attributes);
        trail.decided(decision.is_allowed(), decision.reason());
        allowed(&attributes, &decision)
    };
    let Some(resources) = context.replaced_watches else {
        return check(context.info.attributes(&context.user));
    };
    // A feed needs the permissions of the requests that it replaces.
    for (group, resource) in resources {
        for verb in ["list", "watch"] {
            check(Attributes::resource(
                &context.user,
                verb,
                group,
                resource,
                "",
            ))?;
        }
    }
    Ok(())
}

fn negotiate_form(context: &mut RequestContext) -> Result<(), ApiError> {
    let agent = context.user_agent().unwrap_or_default();
    let person =
        agent.starts_with("curl") || agent.starts_with("Wget") || agent.starts_with("Mozilla/");
    let pretty = context
        .query
        .get("pretty")
        .map_or(person, |_| context.query.flag("pretty"));
    let has_protobuf = || match &context.info.place {
        Route::Kind(resource_type, _) => {
            resource_type.made.is_none()
                && caravel_protobuf::is_known(&resource_type.api_version(), &resource_type.kind)
        }
        Route::Elsewhere => false,
        Route::Nowhere | Route::Page | Route::OtherMethod => true,
    };
    match negotiate::accept(&context.headers, pretty, has_protobuf) {
        Some(accepted) => context.accepted = accepted,
        // What is no API object (metrics, health, OpenAPI, proxies) speaks for itself.
        None if !context.info.is_resource
            || matches!(
                context.info.subresource.as_str(),
                "log" | "proxy" | "exec" | "attach" | "portforward"
            ) => {}
        None => {
            let protobuf = caravel_protobuf::MEDIA_TYPE;
            let refused = context
                .headers
                .get(header::ACCEPT)
                .and_then(|accept| accept.to_str().ok());
            let mut offered = respond::OFFERED.to_vec();
            offered.retain(|media| {
                *media != protobuf || !refused.is_some_and(|accept| accept.contains(protobuf))
            });
            return Err(ApiError::not_acceptable(&offered));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_future_of_a_request_is_small() {
        fn size_of_future<A, B, F>(_: impl Fn(A, B) -> F) -> usize {
            size_of::<F>()
        }
        let size = size_of_future(handle);
        assert!(size <= 8 << 10, "{size} bytes: box the new handler");
    }
}
