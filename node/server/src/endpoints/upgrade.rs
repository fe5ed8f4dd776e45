//! `/upgrade/NODE/CALL`: the requests of `caravel upgrade apply`, which a control plane server
//! forwards on behalf of an administrator (ADR 57).
//!
//! These requests replace the node's binary, so the caller must be in `system:masters`. Permission
//! for `nodes/proxy` is not enough, whether the request comes directly or through the API server's
//! node proxy.

use std::time::Duration;

use caravel_upgrade::protocol::{CHUNK, Call, CallError, ON_BEHALF_OF};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Limited};

use crate::auth::identity::Caller;
use crate::message::{Body, RequestBody, respond, text};
use crate::state::State;

const BODY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn serve(
    state: &State,
    caller: &Caller,
    (node, call_name): (&str, &str),
    request: Request<RequestBody>,
) -> Response<Body> {
    let Some(user) = delegating_user(caller, request.headers()) else {
        let message = "only `caravel upgrade apply` may use this path";
        return text(StatusCode::FORBIDDEN, message);
    };
    let served = async {
        if node != state.node {
            let message = format!("its address belongs to the node {}", state.node);
            return Err(CallError::Refused(message));
        }
        let query = request.uri().query().unwrap_or_default();
        let call = Call::parse(request.method(), call_name, query)?;
        // The binary is uploaded in chunks, so no body is larger than one chunk.
        let body = Limited::new(request.into_body(), CHUNK).collect();
        let body = tokio::time::timeout(BODY_TIMEOUT, body).await;
        let body = body.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let body = body.map_err(|error| CallError::Invalid(format!("read the body: {error}")))?;
        caravel_upgrade::installer::serve(&call, &body.to_bytes(), &user).await
    };
    match Box::pin(served).await {
        Ok(status) => respond(StatusCode::OK, "application/json", status),
        Err(error) => text(
            StatusCode::from_u16(error.code()).unwrap_or(StatusCode::CONFLICT),
            &error.to_string(),
        ),
    }
}

/// Returns the user on whose behalf a server calls, from the [`ON_BEHALF_OF`] header. Returns
/// `None` if the header is missing, or if the caller is not in `system:masters`.
pub(crate) fn delegating_user(caller: &Caller, headers: &HeaderMap) -> Option<String> {
    let user = headers.get(ON_BEHALF_OF)?;
    let is_master = caller.groups.iter().any(|group| group == "system:masters");
    is_master.then(|| String::from_utf8_lossy(user.as_bytes()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caller_must_be_in_system_masters_and_name_a_user() {
        for (group, user, expected) in [
            ("system:masters", Some("ann"), Some("ann")),
            ("system:masters", None, None),
            ("monitoring", Some("ann"), None),
        ] {
            let caller = Caller {
                groups: vec![group.to_owned()],
                ..Caller::default()
            };
            let mut headers = HeaderMap::new();
            if let Some(user) = user {
                headers.insert(ON_BEHALF_OF, user.parse().unwrap());
            }
            assert_eq!(delegating_user(&caller, &headers).as_deref(), expected);
        }
    }
}
