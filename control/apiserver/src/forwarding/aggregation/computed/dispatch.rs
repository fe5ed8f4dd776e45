//! Serves a request for a *computed* API group: a built-in metrics API, whose objects are computed
//! for each request and are not stored. Only the leader computes them, so any other server forwards
//! the request to the leader.

use super::{ComputedApi, ComputedRequest, Groups, forward, render};
use crate::connection::body::Body;
use crate::request::context::RequestContext;
use crate::request::offload;
use caravel_api::ApiError;
use http::{Response, Uri};

/// Serves an authorized request for a resource of `group`.
pub(crate) async fn answer(
    groups: &Groups,
    group: &dyn ComputedApi,
    context: &RequestContext,
    uri: &Uri,
) -> Result<Response<Body>, ApiError> {
    let info = &context.info;
    if !group.versions().contains(&info.version.as_str()) {
        return Err(ApiError::no_such_resource());
    }
    if !matches!(info.verb.as_str(), "get" | "list") {
        let what = format!("{}.{}", info.resource, info.group);
        return Err(ApiError::new(
            405,
            "MethodNotAllowed",
            format!(
                "{} is not supported on resources of kind {what:?}",
                info.verb
            ),
        ));
    }
    if let Some(response) = forward::to_leader(&groups.leader, context, uri).await? {
        return Ok(response);
    }
    let request = ComputedRequest {
        version: &info.version,
        namespace: &info.namespace,
        resource: &info.resource,
        name: if info.verb == "get" { &info.name } else { "" },
        subresource: &info.subresource,
        table: render::as_table(context),
        query: &context.query,
        info,
    };
    // `offload::reserve` moves the request off the async workers if the given cost, in bytes, is
    // high. A list across all namespaces is assumed to be costly.
    if info.verb == "list" && info.namespace.is_empty() {
        offload::reserve(offload::MEDIUM).await;
    }
    let computed = group.answer(&request).await?;
    offload::reserve(computed.items.iter().map(|item| item.object.len()).sum()).await;
    render::show(context, computed)
}
