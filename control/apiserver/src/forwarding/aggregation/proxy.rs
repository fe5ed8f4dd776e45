//! Proxies an authorized request to the extension API server behind an APIService, which is called
//! its *backend*. The user is passed in front-proxy headers.

use super::backend;
use crate::connection::body::Body;
use crate::connection::outbox::LongRunning;
use crate::forwarding::aggregation::computed::forward::{FORWARDED_HEADER, of_user};
use crate::outbound::Outbound;
use crate::outbound::backend::{NO_RESPONSE, Unavailable};
use crate::outbound::kubelet;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_auth::UserInfo;
use caravel_registry::aggregation::available;
use http::{HeaderMap, Method, Request, Response, header};
use http_body::Body as _;
use http_body_util::BodyExt;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use std::time::Duration;
use tokio::time::timeout;

/// The time limit for connecting and receiving the response's headers.
const RESPONSE_HEAD_TIMEOUT: Duration = Duration::from_secs(45);

/// Proxies a client's request. Fails with 503 if the backend is unavailable.
pub(crate) async fn pass(
    outbound: &Outbound,
    api: &APIService,
    user: &UserInfo,
    request: Request<Body>,
) -> Result<Response<Body>, ApiError> {
    let unavailable = |why: &str| ApiError::unavailable(format!("service unavailable: {why}"));
    if let Some(condition) = available(api).filter(|condition| condition.status == "False") {
        return Err(unavailable(
            condition.message.as_deref().unwrap_or_default(),
        ));
    }
    let mut response = send(outbound, api, user, request)
        .await
        .map_err(|(_, why)| unavailable(&why))?;
    // A redirect is refused, because the client would follow it with its own credentials.
    if response.status().is_redirection() && response.headers().contains_key("location") {
        return Err(ApiError::new(
            502,
            "",
            "the backend attempted to redirect this request, which is not permitted",
        ));
    }
    // This marks the response as proxied. A slow client then only slows down the backend, and is
    // not disconnected as stalled.
    response.extensions_mut().insert(LongRunning::Proxied);
    Ok(response)
}

/// Sends the request to the backend. An error is a reason for the APIService's condition
/// `Available`, and a message.
pub(super) async fn send(
    outbound: &Outbound,
    api: &APIService,
    user: &UserInfo,
    mut request: Request<Body>,
) -> Result<Response<Body>, Unavailable> {
    let failed = |why: String| (NO_RESPONSE, why);
    set_user(request.headers_mut(), user).map_err(|error| failed(error.to_string()))?;
    let target = request
        .uri()
        .path_and_query()
        .map(ToString::to_string)
        .unwrap_or_default();
    let backend = backend::of(api);
    let host = backend.tls.server_name.clone();
    let name_host_in_error = |(reason, why): Unavailable| match reason {
        NO_RESPONSE => failed(format!(
            "failing or missing response from https://{host}: {why}"
        )),
        _ => (reason, why),
    };
    if kubelet::wants_upgrade(request.headers()) {
        let stream = Box::new(
            backend
                .connect(outbound)
                .await
                .map_err(name_host_in_error)?,
        );
        let to = kubelet::Endpoint { host, port: 443 };
        let forwarded = Box::pin(kubelet::forward_over(stream, &to, &target, request)).await;
        return forwarded.map_err(|error| failed(error.to_string()));
    }
    // A GET without a body is safe to send again if a pooled connection turns out to be closed.
    let replay =
        (request.method() == Method::GET && request.body().is_end_stream()).then(Bytes::new);
    let (head, body) = request.into_parts();
    let mut request = Request::builder()
        .method(head.method)
        .uri(target)
        .header(header::HOST, format!("{host}:443"))
        .body(body)
        .map_err(|error| failed(error.to_string()))?;
    let is_upgrade = false;
    request
        .headers_mut()
        .extend(kubelet::forwardable_headers(&head.headers, is_upgrade));
    let response = timeout(
        RESPONSE_HEAD_TIMEOUT,
        Box::pin(backend.send(outbound, request, replay)),
    )
    .await;
    let response = response.unwrap_or_else(|_| Err(failed("i/o timeout".to_owned())));
    let (mut head, body) = response.map_err(name_host_in_error)?.into_parts();
    head.headers = kubelet::forwardable_headers(&head.headers, is_upgrade);
    Ok(Response::from_parts(
        head,
        body.map_err(Into::into).boxed_unsync(),
    ))
}

/// Replaces the front-proxy headers with those of `user`.
fn set_user(headers: &mut HeaderMap, user: &UserInfo) -> Result<(), http::Error> {
    // The backend trusts these headers, so any that the client sent must be removed.
    let client_identity_headers: Vec<_> = headers
        .keys()
        .filter(|name| name.as_str().starts_with("x-remote-"))
        .cloned()
        .collect();
    for name in client_identity_headers {
        headers.remove(name);
    }
    headers.extend(of_user(user)?);
    // `of_user` also sets this header, which only Caravel's own servers read.
    headers.remove(FORWARDED_HEADER);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_gets_the_authenticated_user_and_no_internal_header() {
        let user = UserInfo::apiserver();
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-extra-a", http::HeaderValue::from_static("forged"));
        set_user(&mut headers, &user).unwrap();
        assert_eq!(headers["x-remote-user"].as_bytes(), user.name.as_bytes());
        assert!(!headers.contains_key("x-remote-extra-a"));
        assert!(!headers.contains_key(FORWARDED_HEADER));
    }
}
