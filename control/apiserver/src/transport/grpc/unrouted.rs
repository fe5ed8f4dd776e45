//! Explains why no resource matches a gRPC call. The server translates each call into an HTTP
//! request, but the client never sees that request's path. So the explanation refers to the call's
//! fields instead.

use crate::request::info::{RequestInfo, Route};
use crate::request::query::Query;
use caravel_api::Catalog;
use http::Method;

/// Explains why the HTTP request failed. `response` is its response body. Returns `None` if the
/// path is served, in which case the failure has another cause.
pub(super) fn explain(
    method: &Method,
    path: &str,
    response: &[u8],
    catalog: &Catalog,
) -> Option<String> {
    let info = RequestInfo::parse(method, path, &Query::default(), catalog);
    let is_served = matches!(info.route, Route::Kind(..) | Route::NonResource);
    if is_served {
        return None;
    }
    let RequestInfo {
        group,
        version,
        resource,
        namespace,
        subresource,
        ..
    } = &info;
    let Some(served) = catalog.by_resource(group, version, resource) else {
        // An aggregated API is not in the catalog, and explains its own failures with a Status.
        let is_json_status = response.starts_with(b"{");
        if is_json_status {
            return None;
        }
        let hint = suggestion(resource, catalog).unwrap_or_default();
        return Some(format!(
            "resource: the server has no resource {resource:?} in group {group:?}, version {version:?}{hint}"
        ));
    };
    if !subresource.is_empty() && served.subresource(subresource).is_none() {
        return Some(format!(
            "resource: {resource} have no subresource {subresource:?}"
        ));
    }
    if served.is_namespaced() && namespace.is_empty() {
        return Some(format!(
            "namespace: required, because {resource} are namespaced"
        ));
    }
    if !served.is_namespaced() && !namespace.is_empty() {
        return Some(format!(
            "namespace: must be empty, because {resource} are cluster-scoped"
        ));
    }
    None
}

fn suggestion(name: &str, catalog: &Catalog) -> Option<String> {
    let similar = catalog.resource_types().find(|served| {
        served.plural.eq_ignore_ascii_case(name) || served.kind.eq_ignore_ascii_case(name)
    })?;
    Some(format!(
        r#"; did you mean group "{}", version "{}", resource "{}"?"#,
        similar.group, similar.version, similar.plural
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wrong_field_is_named() {
        let catalog = Catalog::built_in();
        let hint = r#"did you mean group "apps", version "v1", resource "deployments"?"#;
        for (method, path, expected) in [
            (Method::GET, "/api/v1/namespaces/a/deployments/web", hint),
            (Method::GET, "/apis/apps/v2/deployments", hint),
            (Method::GET, "/apis/apps/v1/Deployment", hint),
            (Method::GET, "/api/v1/widgets", r#"no resource "widgets""#),
            (Method::GET, "/api/v1/pods/web/log", "namespace: required"),
            (Method::POST, "/api/v1/pods", "namespace: required"),
            (Method::GET, "/api/v1/namespaces/a/nodes", "must be empty"),
            (Method::GET, "/api/v1/nodes/a/scale", "no subresource"),
        ] {
            let message = explain(&method, path, b"", &catalog).unwrap();
            assert!(message.contains(expected), "{path}: {message}");
        }
        let aggregated = "/apis/example.com/v1/widgets/a";
        assert_eq!(explain(&Method::GET, aggregated, b"{}", &catalog), None);
        for path in ["/api/v1/namespaces/a/pods/web", "/api/v1/namespaces/a"] {
            assert_eq!(explain(&Method::GET, path, b"", &catalog), None);
        }
    }
}
