//! The handler chain that every request passes through. [`run`] lists the filters in order.
//!
//! No filter may hold a request without a time limit. Upstream: apiserver/pkg/server/config.go
//! (`DefaultBuildHandlerChain`).

use crate::authentication::sign_in;
use crate::connection::body::Body;
use crate::connection::unread::UnreadBody;
use crate::encoding::respond;
use crate::endpoints::router::{self, Router};
use crate::endpoints::ui::{self, Ui};
use crate::filters::audit::{self, AuditContext, Outcome};
use crate::filters::flow::schema::Schema;
use crate::filters::{
    authentication, authorization, impersonation, limits, negotiation, quorum, uri,
};
use crate::metrics::{self, Metrics};
use crate::request::context::RequestContext;
use crate::request::{negotiate, offload};
use caravel_api::ApiError;
use caravel_store::Store;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Instant;

/// The inputs of each filter, and the router behind them.
pub(crate) struct Stack {
    pub store: Store,
    pub ui: Ui,
    pub audit: Option<audit::Log>,
    pub sign_in: sign_in::SignIn,
    pub authenticators: authentication::Authenticators,
    pub limits: limits::Limits,
    pub metrics: Arc<Metrics>,
    pub router: Router,
}

impl Stack {
    /// Handles one request. The future is boxed, because its type is otherwise nested too deeply
    /// for the compiler.
    pub(crate) fn handle(&self, request: Request<Body>) -> BoxFuture<'_, Response<Body>> {
        Box::pin(offload::scope(respond_to(self, request)))
    }
}

/// Runs the filters in order, and then the router. Each filter may refuse the request.
/// `flow_schema` receives the request's FlowSchema.
async fn run(
    stack: &Stack,
    context: &mut RequestContext,
    audit_context: &mut AuditContext,
    flow_schema: &mut Option<Arc<Schema>>,
    mut request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    // The sign-in endpoints are for users who have no credentials yet, so they skip the filters.
    if sign_in::serves(&context.info.path) {
        audit_context.authenticated(context).await?;
        return Box::pin(sign_in::serve(&stack.sign_in, context, request)).await;
    }
    admit(stack, context, audit_context, &mut request).await?;
    audit_context.copy_request(context, &mut request);
    context.is_response_audited = audit_context.copies_response(context);
    // Fails with 503 if this server has no quorum.
    quorum::require(&stack.store, context)?;
    negotiation::negotiate(context)?;
    let route = |request| router::route(&stack.router, context, request);
    limits::enforce(&stack.limits, context, flow_schema, request, route).await
}

/// The filters for authentication, impersonation and authorization. gRPC calls pass through them too.
pub(crate) async fn admit(
    stack: &Stack,
    context: &mut RequestContext,
    audit_context: &mut AuditContext,
    request: &mut Request<Body>,
) -> Result<(), ApiError> {
    uri::limit(request)?;
    authentication::authenticate(&stack.authenticators, context, request.extensions()).await?;
    audit_context.authenticated(context).await?;
    impersonation::impersonate(&stack.store, context, audit_context)?;
    authorization::authorize(&stack.store, context, audit_context)
}

/// Runs the filters, and completes the response. An error or a panic becomes a Status.
async fn respond_to(stack: &Stack, request: Request<Body>) -> Response<Body> {
    if let Some(file) = stack.ui.file(&request) {
        return file;
    }
    let started = Instant::now();
    let mut context = context(stack, &request);
    let mut audit_context = AuditContext::begin(stack.audit.as_ref(), &context, &request);
    let (request, unread) = UnreadBody::of(request);
    let mut flow_schema = None;
    let result = AssertUnwindSafe(run(
        stack,
        &mut context,
        &mut audit_context,
        &mut flow_schema,
        request,
    ))
    .catch_unwind()
    .await;
    let (mut response, outcome) = match result {
        Ok(Ok(response)) => (response, Outcome::Responded),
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
    audit_context
        .copy_response(&context, &mut response, &outcome)
        .await;
    if negotiate::takes_gzip(&context.headers) && context.info.verb != "watch" {
        response = respond::gzip(response);
    }
    // Keeps proxied content, such as a pod's page, from running scripts in the web UI's origin.
    ui::sandbox_proxied_page(&context, &mut response);
    response
        .headers_mut()
        .insert("audit-id", context.audit_id.clone());
    if let Some(schema) = flow_schema {
        schema.add_classification_headers(response.headers_mut());
    }
    // The holder is the user, namespace or address that the response's memory is charged to.
    response.extensions_mut().insert(context.holder());
    response = metrics::record(&stack.metrics, &context, response, started.elapsed());
    if let Some(name) = context.created.get() {
        audit_context.created(name);
    }
    respond::warn(&mut response, context.annotations.warnings.get_mut());
    for (key, value) in std::mem::take(context.annotations.audit.get_mut()) {
        audit_context.annotate(key, value);
    }
    let mut response = audit_context
        .record_response(response, outcome, context.is_long_running())
        .await;
    unread.drain(&mut response).await;
    // If a node's credentials are revoked while its response is sent, the response is aborted.
    context.keep_revocable(response)
}

/// Builds the request's context. If the endpoint combines the watches of several resources into one
/// stream, the context lists those resources, so that each of them is authorized.
pub(crate) fn context(stack: &Stack, request: &Request<Body>) -> RequestContext {
    let mut context = RequestContext::new(&stack.store, request);
    let combined_watch = stack.router.extra_routes.watch(&context.info.path);
    context.multiplexed_watches = combined_watch.map(|(resources, _)| resources);
    context
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_future_of_a_request_is_small() {
        fn size_of_future<A, B, F>(_: impl Fn(A, B) -> F) -> usize {
            size_of::<F>()
        }
        let size = size_of_future(respond_to);
        assert!(size <= 8 << 10, "{size} bytes: box the new handler");
    }
}
