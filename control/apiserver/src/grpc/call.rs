//! Turns a gRPC call into an HTTP request with the caller's credentials, and its failure into a gRPC status.

use super::unrouted;
use crate::connection::body::{self, Body};
use crate::connection::peer::Peer;
use crate::connection::streams::Abort;
use crate::encoding::respond;
use crate::filters::stack::Stack;
use crate::request::context::FromGrpc;
use bytes::Bytes;
use caravel_rpc::cluster::v1::Resource;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, HeaderName, Method, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, LengthLimitError, Limited, StreamBody};
use parking_lot::Mutex;
use serde::Deserialize;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Request, Status};

/// The size and time limits of a response that is buffered.
const MAX_RESPONSE: usize = 256 << 20;
const DEADLINE: Duration = Duration::from_secs(60);

/// The parts of a gRPC call that identify its caller.
#[derive(Clone)]
struct Caller {
    peer: Option<Peer>,
    abort: Option<Abort>,
    /// The headers for credentials, impersonation, the user agent and the audit ID.
    headers: HeaderMap,
}

impl Caller {
    fn of(request: &http::Request<Body>) -> Self {
        let passed = |name: &HeaderName| {
            [header::AUTHORIZATION, header::USER_AGENT].contains(name)
                || name.as_str().starts_with("impersonate-")
                || name.as_str().starts_with("x-remote-")
                || name.as_str() == "audit-id"
        };
        let headers = request.headers().iter();
        Self {
            peer: request.extensions().get().cloned(),
            abort: request.extensions().get().cloned(),
            headers: headers
                .filter(|(name, _)| passed(name))
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
        }
    }
}

/// A response extension that holds the response to send in place of the handler's. It lets a large
/// message stream, whereas tonic would encode all of it in memory.
#[derive(Clone)]
pub(super) struct StreamedResponse(Arc<Mutex<Option<http::Response<Body>>>>);

impl StreamedResponse {
    /// The body of `response` must be one gRPC message with its length prefix.
    pub(super) fn new(response: http::Response<Body>) -> Self {
        let (mut head, message) = response.into_parts();
        head.headers.remove(header::CACHE_CONTROL);
        let status = (HeaderName::from_static("grpc-status"), 0.into());
        let trailers = Frame::trailers(HeaderMap::from_iter([status]));
        let frames = BodyStream::new(message).chain(stream::iter([Ok(trailers)]));
        let response = http::Response::from_parts(head, StreamBody::new(frames).boxed_unsync());
        Self(Arc::new(Mutex::new(Some(response))))
    }

    pub(super) fn take(self) -> Option<http::Response<Body>> {
        self.0.lock().take()
    }
}

/// Sends HTTP requests through the server's own filter stack, on behalf of one gRPC caller.
#[derive(Clone)]
pub(super) struct Call {
    stack: Arc<Stack>,
    caller: Caller,
}

impl Call {
    pub(super) fn new(stack: Arc<Stack>, request: &http::Request<Body>) -> Self {
        Self {
            stack,
            caller: Caller::of(request),
        }
    }

    pub(super) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let call = request.extensions().get().cloned();
        call.ok_or_else(|| Status::internal("the caller is not known"))
    }

    pub(super) async fn send(
        self,
        method: Method,
        uri: String,
        content: Option<(&str, Vec<u8>)>,
    ) -> Result<http::Response<Body>, Status> {
        let malformed = |error: http::Error| Status::invalid_argument(error.to_string());
        let (kind, bytes) = content.unwrap_or_default();
        let mut request = http::Request::builder()
            .method(method)
            .uri(uri)
            .body(body::full(bytes))
            .map_err(malformed)?;
        *request.headers_mut() = self.caller.headers;
        let json = header::HeaderValue::from_static("application/json");
        request.headers_mut().insert(header::ACCEPT, json);
        if !kind.is_empty() {
            let kind = header::HeaderValue::from_str(kind)
                .map_err(|error| Status::internal(error.to_string()))?;
            request.headers_mut().insert(header::CONTENT_TYPE, kind);
        }
        if let Some(peer) = self.caller.peer {
            request.extensions_mut().insert(peer);
        }
        if let Some(abort) = self.caller.abort {
            request.extensions_mut().insert(abort);
        }
        request.extensions_mut().insert(FromGrpc);
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let response = self.stack.handle(request).await;
        if response.status().is_success() {
            return Ok(response);
        }
        let code = code(response.status());
        let error_body = whole(response.into_body()).await?;
        let catalog = self.stack.store.snapshot().catalog();
        let explanation = match code {
            Code::NotFound | Code::Unimplemented => {
                unrouted::explain(&method, uri.path(), &error_body, &catalog)
            }
            _ => None,
        };
        Err(Status::new(
            code,
            explanation.unwrap_or_else(|| respond::status_message(&error_body)),
        ))
    }

    pub(super) async fn bytes(
        self,
        method: Method,
        uri: String,
        content: Option<(&str, Vec<u8>)>,
    ) -> Result<Bytes, Status> {
        let response = self.send(method, uri, content).await?;
        whole(response.into_body()).await
    }
}

/// Buffers a response body, within `MAX_RESPONSE` and `DEADLINE`.
pub(super) async fn whole(body: Body) -> Result<Bytes, Status> {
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

/// Maps an HTTP status to a gRPC code.
pub(super) fn code(status: StatusCode) -> Code {
    match status.as_u16() {
        400 | 406 | 414 | 415 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        405 | 501 => Code::Unimplemented,
        409 => Code::Aborted,
        410 => Code::OutOfRange,
        413 | 429 => Code::ResourceExhausted,
        503 => Code::Unavailable,
        504 => Code::DeadlineExceeded,
        _ => Code::Internal,
    }
}

/// The URL path of a collection, or of one object if `name` is not empty.
pub(super) fn path(
    resource: Option<&Resource>,
    namespace: &str,
    name: &str,
) -> Result<String, Status> {
    let resource = resource.ok_or_else(|| Status::invalid_argument("resource: required"))?;
    // In a path without a namespace, these words would be parsed as verbs.
    if namespace.is_empty() && matches!(&*resource.resource, "watch" | "proxy") {
        let verb = &resource.resource;
        return Err(Status::invalid_argument(format!(
            "resource.resource: {verb:?} is not a resource"
        )));
    }
    let mut path = match resource.group.as_str() {
        "" => "/api".to_owned(),
        group => format!("/apis/{}", part("resource.group", group)?),
    };
    let mut push = |field: &str, text: &str| -> Result<(), Status> {
        path.push('/');
        path.push_str(part(field, text)?);
        Ok(())
    };
    push("resource.version", &resource.version)?;
    if !namespace.is_empty() {
        push("namespaces", "namespaces")?;
        push("namespace", namespace)?;
    }
    push("resource.resource", &resource.resource)?;
    if !name.is_empty() {
        push("name", name)?;
    }
    Ok(path)
}

/// The path of one object. An empty name would address the whole collection.
pub(super) fn object_path(
    resource: Option<&Resource>,
    namespace: &str,
    name: &str,
) -> Result<String, Status> {
    path(resource, namespace, part("name", name)?)
}

pub(super) fn resource(group: &str, version: &str, resource: &str) -> Resource {
    Resource {
        group: group.into(),
        version: version.into(),
        resource: resource.into(),
    }
}

/// Checks that `text` is a single path segment, which cannot add further segments or a query.
fn part<'a>(field: &str, text: &'a str) -> Result<&'a str, Status> {
    let plain =
        |character: char| character.is_ascii_alphanumeric() || "-._:~@$!".contains(character);
    if text.is_empty() {
        return Err(Status::invalid_argument(format!("{field}: required")));
    }
    if text == "." || text == ".." || !text.chars().all(plain) {
        return Err(Status::invalid_argument(format!(
            "{field}: {text:?} cannot be part of a path"
        )));
    }
    Ok(text)
}

/// Appends the parameters whose value is not empty to `path`.
pub(super) fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let mut uri = path.to_owned();
    let mut separator = '?';
    for (name, value) in parameters.iter().filter(|(_, value)| !value.is_empty()) {
        uri.push(separator);
        uri.push_str(name);
        uri.push('=');
        for byte in value.bytes() {
            if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                uri.push(char::from(byte));
            } else {
                // Writing to a String does not fail.
                let _ = write!(uri, "%{byte:02X}");
            }
        }
        separator = '&';
    }
    uri
}

/// The value of a boolean query parameter. It is empty for false, so `with_query` omits it.
pub(super) fn flag(set: bool) -> &'static str {
    if set { "true" } else { "" }
}

pub(super) fn dry_run(set: bool) -> (&'static str, &'static str) {
    ("dryRun", if set { "All" } else { "" })
}

pub(super) fn decode<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, Status> {
    serde_json::from_slice(json).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_maps_to_its_url_path() {
        let pods = resource("", "v1", "pods");
        let apps = resource("apps", "v1", "deployments");
        let of = |resource, namespace, name| path(Some(resource), namespace, name).unwrap();
        assert_eq!(of(&pods, "", ""), "/api/v1/pods");
        assert_eq!(of(&pods, "a", "b"), "/api/v1/namespaces/a/pods/b");
        assert_eq!(of(&apps, "a", ""), "/apis/apps/v1/namespaces/a/deployments");
        for (resource, namespace, name) in [
            (resource("", "v1", "pods/x"), "", ""),
            (resource("", "..", "pods"), "", ""),
            (resource("", "v1", "pods"), "a/b", ""),
            (resource("", "v1", "pods"), "a", "b?dryRun=All"),
            (resource("", "v1", "pods"), "a", ".."),
            (resource("", "v1", "pods"), "a", "%2e"),
            (resource("", "v1", ""), "", ""),
            (resource("", "v1", "watch"), "", "pods"),
            (resource("", "v1", "proxy"), "", "pods"),
        ] {
            let refused = path(Some(&resource), namespace, name).unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument, "{namespace} {name}");
        }
        assert_eq!(
            with_query("/p", &[("a", ""), ("b", "x=1,y!=2"), ("c", "z")]),
            "/p?b=x%3D1%2Cy%21%3D2&c=z"
        );
    }
}
