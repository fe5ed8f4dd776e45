//! Selects the media type of the response by the request's `Accept` header.

use crate::encoding::respond;
use crate::request::context::RequestContext;
use crate::request::info::Route;
use crate::request::negotiate;
use caravel_api::ApiError;
use http::header;

pub(super) fn negotiate(context: &mut RequestContext) -> Result<(), ApiError> {
    let agent = context.user_agent().unwrap_or_default();
    let is_interactive =
        agent.starts_with("curl") || agent.starts_with("Wget") || agent.starts_with("Mozilla/");
    let pretty = context
        .query
        .get("pretty")
        .map_or(is_interactive, |_| context.query.flag("pretty"));
    let has_protobuf = || match &context.info.route {
        Route::Kind(resource_type, _) => {
            resource_type.custom.is_none()
                && caravel_protobuf::is_known(&resource_type.api_version(), &resource_type.kind)
        }
        // The resource belongs to an aggregated API, a metrics API or a CRD that is not known yet.
        Route::NotInCatalog => false,
        // An unknown path, a non-resource URL or a wrong method can get a Status in protobuf.
        Route::NotFound | Route::NonResource | Route::MethodNotAllowed => true,
    };
    match negotiate::accept(&context.headers, pretty, has_protobuf) {
        Some(accepted) => context.accepted = accepted,
        // Responses that are not API objects (metrics, health, OpenAPI, proxies) choose their own media type.
        None if !context.info.is_resource
            || matches!(
                context.info.subresource.as_str(),
                "log" | "proxy" | "exec" | "attach" | "portforward"
            ) => {}
        None => {
            let protobuf = caravel_protobuf::MEDIA_TYPE;
            let accept_header = context
                .headers
                .get(header::ACCEPT)
                .and_then(|accept| accept.to_str().ok());
            // A client that asked for protobuf is refused only if the resource has no protobuf
            // form. The error must then not list protobuf as an option.
            let mut offered = respond::MEDIA_TYPES.to_vec();
            offered.retain(|media| {
                *media != protobuf || !accept_header.is_some_and(|accept| accept.contains(protobuf))
            });
            return Err(ApiError::not_acceptable(&offered));
        }
    }
    Ok(())
}
