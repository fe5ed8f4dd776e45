//! Forwards a request for a built-in metrics API to the leader, because only the leader scrapes
//! metrics.
//!
//! The request goes over HTTPS with its user in front-proxy headers. The leader trusts these
//! headers only from a client with a control-plane server's certificate, and authorizes the
//! request again.

use crate::connection::body::{Body, empty, full};
use crate::forwarding::aggregation::leader::{Leader, LeaderLocation};
use crate::outbound::kubelet::{self, Endpoint};
use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_api::percent;
use caravel_auth::UserInfo;
use http::header::{ACCEPT, CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT, WARNING};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri};
use http_body_util::{BodyExt, Limited};
use std::net::SocketAddr;

use std::time::Duration;

/// Marks a forwarded request. A server that is not the leader refuses it instead of forwarding it
/// again.
pub(crate) const FORWARDED_HEADER: &str = "caravel-handed-over";
/// The time limit from sending the request to the last byte of the leader's response.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum size of a response, which fits the metrics of about 100,000 pods.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;

pub(crate) fn is_forwarded(context: &RequestContext) -> bool {
    context.headers.contains_key(FORWARDED_HEADER)
}

/// Forwards the request and returns the leader's response. Returns `None` if this server is the
/// leader.
pub(crate) async fn to_leader(
    leader: &Leader,
    context: &RequestContext,
    uri: &Uri,
) -> Result<Option<Response<Body>>, ApiError> {
    let address = match (leader.locate)() {
        LeaderLocation::Here => return Ok(None),
        LeaderLocation::At(address) if !is_forwarded(context) => address,
        LeaderLocation::At(_) | LeaderLocation::Nobody => {
            return Err(ApiError::unavailable(
                "only the leader can serve this request, and a leader election is in progress; try again in a moment",
            ));
        }
    };
    let target = uri.path_and_query().map_or("/", PathAndQuery::as_str);
    get(leader, address, target, headers(context)?)
        .await
        .map(Some)
}

/// Sends a GET for `target`, a path and query, to the server at `address`.
pub(super) async fn get(
    leader: &Leader,
    address: SocketAddr,
    target: &str,
    headers: HeaderMap,
) -> Result<Response<Body>, ApiError> {
    let failed = |why: &dyn std::fmt::Display| {
        ApiError::unavailable(format!("forward the request to the leader: {why}"))
    };
    let mut request = Request::get(target)
        .body(empty())
        .map_err(ApiError::internal)?;
    *request.headers_mut() = headers;
    let host = HeaderValue::from_str(&address.to_string()).map_err(ApiError::internal)?;
    request.headers_mut().insert(HOST, host);
    let endpoint = Endpoint {
        host: address.ip().to_string(),
        port: address.port(),
    };
    let exchange = async {
        let response = kubelet::send_to_server(leader.tls.clone(), &endpoint, request)
            .await
            .map_err(|error| failed(&error))?;
        let (parts, body) = response.into_parts();
        // The body is buffered, so that an interrupted response becomes an error and not half a
        // list.
        let body = Limited::new(body, MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(|error| failed(&error))?;
        Ok::<_, ApiError>((parts, body.to_bytes()))
    };
    let (parts, body) = tokio::time::timeout(TIMEOUT, exchange)
        .await
        .map_err(|_| failed(&"it did not respond in time"))??;
    let mut response = Response::new(full(body));
    *response.status_mut() = parts.status;
    for name in [CONTENT_TYPE, RETRY_AFTER, WARNING] {
        for value in parts.headers.get_all(&name) {
            response.headers_mut().append(&name, value.clone());
        }
    }
    Ok(response)
}

/// The headers to forward: the user, the audit ID, and those that the response depends on.
fn headers(context: &RequestContext) -> Result<HeaderMap, ApiError> {
    let mut headers = of_user(&context.user).map_err(ApiError::internal)?;
    for name in [ACCEPT, USER_AGENT] {
        for value in context.headers.get_all(&name) {
            headers.append(&name, value.clone());
        }
    }
    headers.insert("audit-id", context.audit_id.clone());
    Ok(headers)
}

/// Encodes a user as front-proxy headers. Upstream: apiserver/pkg/util/proxy,
/// transport.SetAuthProxyHeaders. It also sets `FORWARDED_HEADER`.
pub(crate) fn of_user(user: &UserInfo) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    headers.insert(FORWARDED_HEADER, HeaderValue::from_static("1"));
    headers.insert(
        "x-remote-user",
        HeaderValue::from_bytes(user.name.as_bytes())?,
    );
    if !user.uid.is_empty() {
        headers.insert(
            "x-remote-uid",
            HeaderValue::from_bytes(user.uid.as_bytes())?,
        );
    }
    for group in &user.groups {
        let group = HeaderValue::from_bytes(group.as_bytes())?;
        headers.append("x-remote-group", group);
    }
    for (key, values) in &user.extra {
        let name =
            HeaderName::from_bytes(format!("x-remote-extra-{}", percent::encode(key)).as_bytes())?;
        for value in values {
            headers.append(&name, HeaderValue::from_bytes(value.as_bytes())?);
        }
    }
    Ok(headers)
}
