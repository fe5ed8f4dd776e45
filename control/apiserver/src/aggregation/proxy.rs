//! Passes an authorized request to an APIService's server, with the user in the headers of a front proxy.

use super::backend::{self, Unavailable};
use crate::aggregation::answered::handed::of_user;
use crate::connection::body::Body;
use crate::connection::outbox::Pace;
use crate::proxy::kubelet;
use crate::server::ApiServer;
use caravel_api::ApiError;
use caravel_auth::UserInfo;
use caravel_registry::aggregation::available;
use http::{Request, Response};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;

pub(crate) async fn pass(
    server: &ApiServer,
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
    let mut response = send(server, api, user, request)
        .await
        .map_err(|(_, why)| unavailable(&why))?;
    // Our client would follow it with its own credentials.
    if response.status().is_redirection() && response.headers().contains_key("location") {
        return Err(ApiError::new(
            502,
            "",
            "the backend attempted to redirect this request, which is not permitted",
        ));
    }
    response.extensions_mut().insert(Pace::PassedOn);
    Ok(response)
}

pub(super) async fn send(
    server: &ApiServer,
    api: &APIService,
    user: &UserInfo,
    mut request: Request<Body>,
) -> Result<Response<Body>, Unavailable> {
    let failed = |why: String| ("FailedDiscoveryCheck", why);
    let headers = request.headers_mut();
    // The backend believes these, so none of the client's may get there.
    let claimed: Vec<_> = headers
        .keys()
        .filter(|name| name.as_str().starts_with("x-remote-"))
        .cloned()
        .collect();
    for name in claimed {
        headers.remove(name);
    }
    headers.extend(of_user(user).map_err(|error| failed(error.to_string()))?);
    let target = request
        .uri()
        .path_and_query()
        .map(ToString::to_string)
        .unwrap_or_default();
    let (stream, to) = (
        backend::connect(server, api).await?,
        kubelet::Endpoint {
            host: backend::host(api),
            port: 443,
        },
    );
    Box::pin(kubelet::forward_over(stream, &to, &target, request))
        .await
        .map_err(|error| failed(error.to_string()))
}
