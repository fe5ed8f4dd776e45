//! Runs a gRPC call as an HTTP request with the caller's credentials, through the server's own
//! filters: authentication, audit, authorization and limits.

use super::status::{self, Failure};
use super::unrouted;
use super::url::Url;
use crate::connection::body::{self, Body};
use crate::connection::outbox::LongRunning;
use crate::connection::peer::Peer;
use crate::connection::streams::Abort;
use crate::filters::stack::Stack;
use crate::request::context::FromGrpc;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_auth::UserInfo;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, LengthLimitError, Limited, StreamBody};
use parking_lot::Mutex;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Request, Status};

/// The size and time limits of a response that is buffered.
const MAX_RESPONSE: usize = 256 << 20;
const DEADLINE: Duration = Duration::from_secs(60);
pub(super) const JSON: &str = "application/json";

/// The parts of the gRPC response that a handler cannot return through tonic.
#[derive(Default)]
pub(super) struct Reply {
    pub metadata: HeaderMap,
    /// A marker that is set if the HTTP response is a long-lived stream, such as a watch.
    pub long_running: Option<LongRunning>,
    /// A response that replaces the handler's own. This lets a list or a watch be sent piece by
    /// piece, in its already encoded form.
    pub response: Option<http::Response<Body>>,
}

/// One call of the gRPC service that reads and writes Kubernetes objects.
pub(super) struct Call {
    /// The server's HTTP filters, and the router behind them.
    pub stack: Arc<Stack>,
    /// The caller, if it was authenticated. Otherwise the credentials are passed on with the HTTP
    /// request, whose filters authenticate them again, and report and audit the failure.
    user: Option<UserInfo>,
    peer: Option<Peer>,
    /// Resets the call's HTTP/2 stream.
    abort: Option<Abort>,
    /// The headers that are copied to the HTTP request: those for credentials, impersonation, the
    /// user agent and the audit ID.
    headers: HeaderMap,
    reply: Mutex<Reply>,
}

impl Call {
    pub(super) fn new(
        stack: Arc<Stack>,
        user: Option<UserInfo>,
        request: &http::Request<Body>,
    ) -> Arc<Self> {
        let is_copied = |name: &str| {
            let is_credential = name == "authorization" || name.starts_with("x-remote-");
            if is_credential {
                return user.is_none();
            }
            matches!(name, "user-agent" | "audit-id") || name.starts_with("impersonate-")
        };
        let headers = request
            .headers()
            .iter()
            .filter(|(name, _)| is_copied(name.as_str()))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        Arc::new(Self {
            stack,
            user,
            peer: request.extensions().get().cloned(),
            abort: request.extensions().get().cloned(),
            headers,
            reply: Mutex::default(),
        })
    }

    /// Separates a gRPC request into its call and its message.
    pub(super) fn of<T>(request: Request<T>) -> Result<(Arc<Self>, T), Status> {
        let call = request.extensions().get::<Arc<Self>>().cloned();
        let call = call.ok_or_else(|| Status::internal("the caller is not known"))?;
        Ok((call, request.into_inner()))
    }

    /// Builds a request that accepts JSON. `content` is the body's media type and the body.
    pub(super) fn request(
        &self,
        method: Method,
        url: Url,
        content: Option<(&'static str, Vec<u8>)>,
    ) -> Result<http::Request<Body>, Status> {
        let mut request = http::Request::new(body::empty());
        *request.method_mut() = method;
        *request.uri_mut() = http::Uri::try_from(url.into_string())
            .map_err(|error| status::of(&ApiError::bad_request(error.to_string())))?;
        let mut headers = self.headers.clone();
        headers.insert(header::ACCEPT, HeaderValue::from_static(JSON));
        if let Some((media_type, bytes)) = content {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
            *request.body_mut() = body::full(bytes);
        }
        *request.headers_mut() = headers;
        let extensions = request.extensions_mut();
        if let Some(user) = &self.user {
            extensions.insert(user.clone());
        }
        if let Some(peer) = &self.peer {
            extensions.insert(peer.clone());
        }
        if let Some(abort) = &self.abort {
            extensions.insert(abort.clone());
        }
        extensions.insert(FromGrpc);
        Ok(request)
    }

    /// Runs the request, and returns its response with the body unread. An HTTP error becomes a
    /// gRPC status.
    pub(super) async fn send(
        &self,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, Status> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let response = self.stack.handle(request).await;
        let http_status = response.status();
        if http_status.is_success() || http_status == StatusCode::SWITCHING_PROTOCOLS {
            let mut reply = self.reply.lock();
            reply.metadata = status::success_metadata(response.headers());
            reply.long_running = response.extensions().get().copied();
            return Ok(response);
        }
        let (head, error_body) = response.into_parts();
        let error_body = read_body(error_body).await?;
        let mut failure = Failure::of_response(http_status.as_u16(), head.headers, &error_body);
        if matches!(failure.code(), Code::NotFound | Code::Unimplemented) {
            // If the server does not serve this path at all, give a message that says why.
            let catalog = self.stack.store.snapshot().catalog();
            if let Some(message) = unrouted::explain(&method, uri.path(), &error_body, &catalog) {
                failure.status.message = Some(message);
            }
        }
        Err(failure.into_status())
    }

    /// Sends a GET, and returns the response with its body unread.
    pub(super) async fn open(&self, url: Url) -> Result<http::Response<Body>, Status> {
        let request = self.request(Method::GET, url, None)?;
        self.send(request).await
    }

    /// Sends a GET, and returns the whole body of the response.
    pub(super) async fn get(&self, url: Url) -> Result<Bytes, Status> {
        let response = self.open(url).await?;
        read_body(response.into_body()).await
    }

    /// Responds with the body of `response`. That body must be one gRPC message with its length
    /// prefix.
    pub(super) fn respond_with(&self, response: http::Response<Body>) {
        let status_ok = (Status::GRPC_STATUS, HeaderValue::from_static("0"));
        let trailers = Frame::trailers(HeaderMap::from_iter([status_ok]));
        self.respond_with_frames(response.map(|message| {
            let frames = BodyStream::new(message).chain(stream::iter([Ok(trailers)]));
            StreamBody::new(frames).boxed_unsync()
        }));
    }

    /// Responds with the body of `response`, which has gRPC messages and then the trailers. The
    /// response keeps its extensions, so it has the same limits as over HTTP.
    pub(super) fn respond_with_frames(&self, mut response: http::Response<Body>) {
        let grpc = HeaderValue::from_static("application/grpc");
        *response.headers_mut() = HeaderMap::from_iter([(header::CONTENT_TYPE, grpc)]);
        self.reply.lock().response = Some(response);
    }

    pub(super) fn take_reply(&self) -> Reply {
        std::mem::take(&mut *self.reply.lock())
    }
}

/// Buffers a response body, within `MAX_RESPONSE` and `DEADLINE`.
pub(super) async fn read_body(body: Body) -> Result<Bytes, Status> {
    let body: Body = Limited::new(body, MAX_RESPONSE).boxed_unsync();
    match tokio::time::timeout(DEADLINE, body.collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(Status::resource_exhausted(
            format!("the response is larger than {MAX_RESPONSE} bytes; list in pages"),
        )),
        Ok(Err(error)) => Err(Status::internal(error.to_string())),
        Err(_) => Err(Status::deadline_exceeded("timed out reading the response")),
    }
}

pub(super) fn decode<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, Status> {
    serde_json::from_slice(json).map_err(|error| Status::internal(error.to_string()))
}
