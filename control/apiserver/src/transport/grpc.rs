//! Serves gRPC on the API server's port, with the same TLS, authentication and authorization as
//! HTTP. For RBAC, a call's path is a non-resource URL with the verb `post`.
//!
//! Three services skip that RBAC check:
//!
//! - Health is open to everybody, like `/healthz`.
//! - Join checks its own credential, a join token.
//! - Objects turns each call into an HTTP request, which is authorized like any other.
//!
//! Except for Health, a caller is authenticated before its message is read. An anonymous caller may
//! send only a few KiB.
//!
//! `call` is the entry point. `admit` checks access and chooses the limit on the message's size,
//! and `serve` then reads the message and runs the tonic service.

mod call;
mod health;
mod message;
mod objects;
mod status;
mod unrouted;
mod url;

use crate::connection::body::{self, Body, Footprint, ReadError};
use crate::connection::inbox::Inbox;
use crate::connection::outbox::LongRunning;
use crate::connection::streams::{Kind, Streams};
use crate::endpoints::health::HealthChecks;
use crate::filters::audit::{AuditContext, Outcome};
use crate::filters::authentication;
use crate::filters::stack::{self, Stack};
use crate::request::context::RequestContext;
use crate::request::offload;
use call::Call;
use caravel_api::ApiError;
use caravel_rpc::cluster::v1::DESCRIPTION;
use caravel_rpc::cluster::v1::objects_server::ObjectsServer;
use http::{HeaderValue, Request, Response, header};
use http_body_util::BodyExt as _;
use std::sync::Arc;
use tonic::Status;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tower::ServiceExt as _;

/// The path prefixes of the services that anonymous callers may use.
const JOIN: &str = "/caravel.cluster.v1.Join/";
const HEALTH: &str = "/grpc.health.v1.Health/";
/// The service whose calls are authorized as the HTTP requests that they become.
const OBJECTS: &str = "/caravel.cluster.v1.Objects/";
/// The paths of the calls in which the client sends a stream of messages.
const EXEC: &str = "/caravel.cluster.v1.Objects/Exec";
const REFLECTION: &str = "/grpc.reflection.";
/// The services that health checks and reflection report.
const SERVICES: &[&str] = &[
    "caravel.cluster.v1.Cluster",
    "caravel.cluster.v1.Join",
    "caravel.cluster.v1.Objects",
    "grpc.health.v1.Health",
];

/// The dependencies of gRPC calls.
pub(crate) struct Grpc {
    pub routes: Option<Routes>,
    /// The filters that HTTP requests pass, such as authentication and auditing.
    pub stack: Arc<Stack>,
    /// The limit on the memory of request bodies.
    pub inbox: Arc<Inbox>,
    /// The limit on the number of long-running requests.
    pub streams: Arc<Streams>,
}

/// Adds Objects, Health and reflection to `routes`. Every server has these services.
pub(crate) fn with_standard_services(
    routes: Routes,
    health: Arc<HealthChecks>,
) -> Result<Routes, tonic_reflection::server::Error> {
    let reflection = || {
        let builder = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTION)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
        SERVICES
            .iter()
            .fold(builder, |builder, name| builder.with_service_name(*name))
    };
    Ok(routes
        .add_service(ObjectsServer::new(objects::ObjectsService))
        .add_service(HealthServer::new(health::HealthService(health)))
        .add_service(
            reflection()
                .build_v1()?
                .max_decoding_message_size(message::MAX_SMALL_BYTES),
        )
        .add_service(
            reflection()
                .build_v1alpha()?
                .max_decoding_message_size(message::MAX_SMALL_BYTES),
        )
        .prepare())
}

pub(crate) fn is_grpc(request: &Request<Body>) -> bool {
    let kind = request
        .headers()
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    kind.is_some_and(|kind| kind.starts_with("application/grpc"))
}

/// Serves one gRPC call.
pub(crate) async fn call(grpc: &Grpc, request: Request<Body>) -> Response<Body> {
    let mut response = respond(grpc, request).await;
    let headers = response.headers_mut();
    status::limit_message(headers);
    // tonic's list of accepted compressions is replaced by the list that `message` accepts.
    if let Some(encodings) = headers.get_mut("grpc-accept-encoding") {
        *encodings = HeaderValue::from_static(message::ENCODINGS);
    }
    response
}

async fn respond(grpc: &Grpc, mut request: Request<Body>) -> Response<Body> {
    let Some(routes) = grpc.routes.clone() else {
        return refused(Status::unimplemented("this server offers no gRPC services"));
    };
    let mut context = stack::context(&grpc.stack, &request);
    // An Objects call is audited as the HTTP request that it becomes, and Health is not audited.
    let path = request.uri().path();
    let is_audited = !path.starts_with(HEALTH) && !path.starts_with(OBJECTS);
    let log = grpc.stack.audit.as_ref().filter(|_| is_audited);
    let mut audit_context = AuditContext::begin(log, &context, &request);
    let limit = match admit(grpc, &mut context, &mut audit_context, &mut request).await {
        Ok(limit) => limit,
        Err(error) => {
            let response = refused(status::of(&error));
            let outcome = Outcome::Failed(Box::new(error));
            return audit_context
                .record_response(response, outcome, false)
                .await;
        }
    };
    let mut response = serve(grpc, routes, &context, limit, request)
        .await
        .unwrap_or_else(refused);
    match is_audited
        .then(|| status::failure_in(response.headers()))
        .flatten()
    {
        Some(error) => {
            let outcome = Outcome::Failed(Box::new(error));
            response = audit_context
                .record_response(response, outcome, false)
                .await;
        }
        None => audit_context.record_call_start().await,
    }
    // The call's resources are charged to its *holder*: a user, a namespace or a client address.
    response.extensions_mut().insert(context.holder());
    // A response can last long. Abort it if the caller's credentials are revoked meanwhile.
    context.keep_revocable(response)
}

/// Authenticates and authorizes the caller as the called service requires. Returns the size of the
/// largest message that the caller may send.
async fn admit(
    grpc: &Grpc,
    context: &mut RequestContext,
    audit_context: &mut AuditContext,
    request: &mut Request<Body>,
) -> Result<usize, ApiError> {
    let path = request.uri().path();
    if path.starts_with(HEALTH) {
        return Ok(message::MAX_SMALL_BYTES);
    }
    if path.starts_with(OBJECTS) {
        // An authentication failure is reported and audited by the HTTP request that the call
        // becomes.
        let authenticated =
            authentication::authenticate(&grpc.stack.authenticators, context, request.extensions())
                .await;
        let is_identified = authenticated.is_ok() && !context.user.is_anonymous();
        let user = is_identified.then(|| context.user.clone());
        // The Objects handler uses this `Call` to send its HTTP request through the filters.
        let objects_call = Call::new(grpc.stack.clone(), user, request);
        request.extensions_mut().insert(objects_call);
        return Ok(if is_identified {
            message::MAX_LARGE_BYTES
        } else {
            message::MAX_SMALL_BYTES
        });
    }
    if path.starts_with(JOIN) {
        // Authentication is optional here. A node that renews its certificates authenticates with
        // its old client certificate.
        let authenticated =
            authentication::authenticate(&grpc.stack.authenticators, context, request.extensions())
                .await;
        audit_context.authenticated(context).await?;
        if authenticated.is_ok() {
            request.extensions_mut().insert(context.user.clone());
        }
        return Ok(message::MAX_JOIN_BYTES);
    }
    // Every other service needs the RBAC check on the call's path.
    stack::admit(&grpc.stack, context, audit_context, request).await?;
    request.extensions_mut().insert(context.user.clone());
    Ok(message::MAX_LARGE_BYTES)
}

/// Runs an admitted call, whose messages may have at most `limit` bytes.
async fn serve(
    grpc: &Grpc,
    routes: Routes,
    context: &RequestContext,
    limit: usize,
    mut request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let objects_call = request.extensions().get::<Arc<Call>>().cloned();
    let holder = context.holder();
    // Work that this request moves to other threads is charged to the holder too.
    offload::charge_to(holder.clone());
    // A slot counts against the limit on long-running requests. An Objects call needs none here,
    // because the HTTP request that it becomes has its own limits.
    let slot = if objects_call.is_some() {
        None
    } else {
        let slot = grpc
            .streams
            .open(Kind::Session, holder.clone(), request.extensions());
        slot.map_err(|error| status::of(&error))?
    };
    let path = request.uri().path();
    let refusal = |error: ReadError| match error {
        // The message has exceeded the small limit for anonymous callers. The real fault is that
        // the caller is not authenticated.
        ReadError::TooLarge(_) if objects_call.is_some() && context.user.is_anonymous() => {
            status::of(&ApiError::unauthorized())
        }
        error => message::refusal(&error),
    };
    // This is `Some` for the calls in which the client sends several messages.
    let stream_limit = if path.starts_with(REFLECTION) {
        Some(message::MAX_SMALL_BYTES)
    } else if path == EXEC {
        Some(limit)
    } else {
        None
    };
    // A single message's memory stays charged to the holder until this is dropped. A stream of
    // messages is charged while tonic reads it.
    let _charge = if let Some(stream_limit) = stream_limit {
        message::read_stream(&grpc.inbox, holder, stream_limit, &mut request).map_err(refusal)?;
        None
    } else {
        let charge = message::read(&grpc.inbox, holder, limit, &mut request).await;
        Some(charge.map_err(refusal)?)
    };
    let Ok(tonic_response) = routes.oneshot(request.map(tonic::body::Body::new)).await;
    // An Objects handler leaves in its `Call` whatever it cannot return through tonic, such as
    // metadata. For a list or a watch, it leaves a whole encoded response, which replaces tonic's.
    let reply = objects_call
        .map(|call| call.take_reply())
        .unwrap_or_default();
    let mut response = reply.response.unwrap_or_else(|| {
        let mut response =
            tonic_response.map(|messages| body::with_guard(with_limited_trailers(messages), slot));
        let extensions = response.extensions_mut();
        // The response may last as long as the client keeps reading, and the memory of its frames
        // is charged to the caller.
        extensions.insert(reply.long_running.unwrap_or(LongRunning::Watch));
        extensions.insert(Footprint {
            owns_frames: true,
            ..Footprint::default()
        });
        response
    });
    // A failed call gets no further metadata, because its error details may already fill the
    // client's size limit. Only a failed call has `grpc-status` in its headers.
    let has_failed = response.headers().contains_key(Status::GRPC_STATUS);
    if !has_failed {
        response.headers_mut().extend(reply.metadata);
    }
    Ok(response)
}

/// Shortens the error message in the trailers that end a stream.
fn with_limited_trailers(messages: tonic::body::Body) -> Body {
    let frames = messages.map_frame(|mut frame| {
        if let Some(trailers) = frame.trailers_mut() {
            status::limit_message(trailers);
        }
        frame
    });
    frames.map_err(Into::into).boxed_unsync()
}

fn refused(status: Status) -> Response<Body> {
    let response: Response<tonic::body::Body> = status.into_http();
    response.map(|body| body.map_err(Into::into).boxed_unsync())
}
