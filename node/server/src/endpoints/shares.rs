//! `/shares`: creates or deletes a volume's directory on a *share*, a remote file system (NFS,
//! CephFS or GlusterFS). The work is asynchronous: the control plane repeats its request while the
//! response status is 202.

use caravel_pod::shared_fs::{DirectoryRequest, is_name};
use caravel_volumes::Cause;
use caravel_volumes::shared::directory::{self, Change};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};

use crate::auth::identity::Caller;
use crate::endpoints::upgrade::delegating_user;
use crate::message::{Body, RequestBody, text};
use crate::state::State;

const MAX_REQUEST: usize = 64 * 1024;

pub(crate) async fn serve(
    state: &State,
    caller: &Caller,
    request: Request<RequestBody>,
) -> Response<Body> {
    // Only a control plane server may call. Such a server is in `system:masters`, and names in a
    // header the user on whose behalf it calls.
    if delegating_user(caller, request.headers()).is_none() {
        return text(StatusCode::FORBIDDEN, "only a server may use this path");
    }
    let change = match *request.method() {
        Method::PUT => Change::Create,
        Method::DELETE => Change::Delete,
        _ => return text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed"),
    };
    let body = Limited::new(request.into_body(), MAX_REQUEST)
        .collect()
        .await;
    let decoded = body
        .ok()
        .and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
    let Some(DirectoryRequest { share, secret }) = decoded else {
        return text(
            StatusCode::BAD_REQUEST,
            "the request is invalid or larger than 64 KiB",
        );
    };
    if !is_name(&share.directory) {
        return text(StatusCode::BAD_REQUEST, "the directory's name is invalid");
    }
    match directory::poll(
        change,
        share,
        secret,
        &state.paths.kubelet,
        state.paths.cgroup_parent.clone(),
        state.mounter.clone(),
    ) {
        Ok(()) => text(StatusCode::OK, ""),
        // The change is still running in the background.
        Err(Cause::Blocked) => text(StatusCode::ACCEPTED, ""),
        Err(cause) => text(StatusCode::INTERNAL_SERVER_ERROR, &cause.to_string()),
    }
}
