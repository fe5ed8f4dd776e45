//! Authenticates and authorizes a request to the node's kubelet API.

pub(crate) mod access;
pub(crate) mod attributes;
pub(crate) mod identity;

use http::{Request, Response, StatusCode};

use crate::message::{Body, RequestBody, text};
use access::Access;
use identity::Caller;

/// Returns the authorized caller, or the response that rejects the request. `certificate` is the
/// subject of the verified client certificate, if there is one.
pub(crate) async fn admit(
    access: &dyn Access,
    node: &str,
    certificate: Option<Caller>,
    request: &Request<RequestBody>,
) -> Result<Caller, Box<Response<Body>>> {
    let unauthorized = || Box::new(text(StatusCode::UNAUTHORIZED, "Unauthorized"));
    let review_failed = |error: access::AccessError| {
        tracing::warn!(%error, "cannot authenticate or authorize a request to this node");
        Box::new(text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()))
    };
    let caller = match (certificate, identity::bearer(request.headers())) {
        (Some(caller), _) => caller,
        (None, Some(token)) => access
            .authenticate(token)
            .await
            .map_err(review_failed)?
            .ok_or_else(unauthorized)?,
        (None, None) => return Err(unauthorized()),
    };
    if caller.skips_authorization() {
        return Ok(caller);
    }
    let path = request.uri().path();
    let attributes = attributes::of(node, request.method(), path, request.headers());
    // Permission for any one of these subresources of the Node allows the request.
    for subresource in &attributes.subresources {
        let review = access.authorize(&caller, &attributes, subresource);
        if review.await.map_err(review_failed)? {
            return Ok(caller);
        }
    }
    let refusal = attributes.refusal(&caller.name);
    Err(Box::new(text(StatusCode::FORBIDDEN, &refusal)))
}
