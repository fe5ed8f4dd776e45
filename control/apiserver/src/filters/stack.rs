//! The handler chain that every request passes through. [`run`] lists the filters in order.
//!
//! No filter may hold a request past its deadline. Upstream: apiserver/pkg/server/config.go
//! (`DefaultBuildHandlerChain`).

use crate::authentication::sign_in;
use crate::connection::body::Body;
use crate::connection::unread::UnreadBody;
use crate::encoding::respond;
use crate::endpoints::router;
use crate::filters::audit::{AuditContext, Outcome};
use crate::filters::flow::schema::Schema;
use crate::filters::{
    authentication, authorization, impersonation, limits, metrics, negotiation, quorum, uri,
};
use crate::grpc;
use crate::request::context::RequestContext;
use crate::request::negotiate;
use crate::server::ApiServer;
use caravel_api::ApiError;
use futures::FutureExt;
use http::{Request, Response};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Instant;

/// Runs the filters, and completes the response. An error or a panic becomes a Status.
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

/// The filters, in order. Each may refuse the request.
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
    quorum::require(api, context)?;
    negotiation::negotiate(context)?;
    let route = |request| router::route(api, context, request);
    limits::enforce(api, context, flow, request, route).await
}

/// The filters that decide who sends a request, and whether that user may. gRPC calls pass through them too.
pub(crate) async fn admit(
    api: &ApiServer,
    context: &mut RequestContext,
    trail: &mut AuditContext,
    request: &mut Request<Body>,
) -> Result<(), ApiError> {
    uri::limit(request)?;
    authentication::authenticate(api, context, request.extensions()).await?;
    trail.authenticated(context).await;
    impersonation::impersonate(api, context, trail)?;
    authorization::authorize(api, context, trail)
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
