//! Serves discovery (`/api`, `/apis`), OpenAPI, and the OIDC discovery of the keys that verify service account tokens.
//!
//! The documents describe the catalog of stored kinds, the API groups of extension servers
//! (`aggregator`), and built-in groups such as `metrics.k8s.io`, whose objects are `computed` for
//! each request.

use crate::connection::body::Body;
use crate::encoding::respond;
use crate::endpoints::documents::Documents;
use crate::forwarding::aggregation;
use crate::forwarding::aggregation::Aggregator;
use crate::forwarding::aggregation::computed;
use crate::request::context::RequestContext;
use crate::request::negotiate::Shape;
use crate::request::offload;
use bytes::Bytes;
use caravel_api::{ApiError, Catalog, discovery};
use caravel_auth::Authority;
use caravel_schema::openapi;
use caravel_store::Store;
use http::{HeaderValue, Response, StatusCode, header};
use serde_json::{Value, json};
use std::sync::Arc;

/// The CPU cost of discovery for each kind, as the equivalent bytes of JSON to decode. [`offload`]
/// moves a costly request off the async workers. With only the built-in kinds, discovery is not
/// costly enough to be moved.
const COST_PER_KIND: usize = 128;
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const AGGREGATED_BETA: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList";

/// The inputs of discovery and OpenAPI.
pub(crate) struct Discovery {
    pub store: Store,
    pub aggregator: Arc<Aggregator>,
    /// The cache of serialized OpenAPI documents.
    pub documents: Documents,
    /// The `host:port` at which clients reach this server.
    pub advertise: String,
}

/// Serves a discovery or OpenAPI path. `path` has no trailing slash.
pub(crate) async fn page(
    endpoint: &Discovery,
    context: &RequestContext,
    path: &str,
) -> Result<Response<Body>, ApiError> {
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let catalog = &endpoint.store.snapshot().catalog();
    if parts.first() == Some(&"openapi") {
        offload::reserve(offload::MEDIUM).await;
    }
    offload::reserve(catalog.resource_types().count() * COST_PER_KIND).await;
    let document = match parts.as_slice() {
        [] => paths(endpoint, catalog),
        ["api"] | ["apis"] if aggregated_format(context).is_some() => {
            let is_core = parts[0] == "api";
            return Ok(aggregated_page(endpoint, catalog, context, is_core).await);
        }
        ["api"] => discovery::core_versions(&endpoint.advertise),
        ["api", version] => {
            discovery::resource_list(catalog, "", version).ok_or_else(ApiError::no_such_resource)?
        }
        ["apis"] => groups(endpoint, catalog),
        ["apis", name] => {
            let list = groups(endpoint, catalog);
            let mut group = list["groups"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|group| group["name"] == *name)
                .cloned()
                .ok_or_else(ApiError::no_such_resource)?;
            group["kind"] = "APIGroup".into();
            group["apiVersion"] = "v1".into();
            group
        }
        ["apis", group, version] => match discovery::resource_list(catalog, group, version) {
            Some(list) => list,
            None => {
                computed::discovery::resource_list(&endpoint.aggregator.computed, group, version)
                    .await
                    .ok_or_else(ApiError::no_such_resource)?
            }
        },
        ["openapi", "v2"] => return openapi_v2(endpoint, catalog, context).await,
        ["openapi", "v3"] => {
            let more = other_openapi_documents(endpoint);
            let index = openapi::v3_index(catalog, &more);
            return respond_with_etag(endpoint, context, &index, "application/json").await;
        }
        ["openapi", "v3", rest @ ..] => {
            let path = rest.join("/");
            let found = openapi::v3_document(catalog, &path)
                .or_else(|| other_openapi_documents(endpoint).get(&path).cloned())
                .ok_or_else(ApiError::no_such_resource)?;
            return respond_with_etag(endpoint, context, &found, "application/json").await;
        }
        _ => return Err(ApiError::no_such_resource()),
    };
    Ok(respond::document(
        StatusCode::OK,
        Bytes::from(document.to_string()),
        context.accepted,
    ))
}

fn groups(endpoint: &Discovery, catalog: &Catalog) -> Value {
    let mut list = discovery::group_list(catalog);
    extend_array(
        &mut list["groups"],
        computed::discovery::groups(&endpoint.aggregator.computed),
    );
    aggregation::discovery::groups(&endpoint.aggregator, &mut list["groups"]);
    list
}

/// OpenAPI v3 of the groups that are not in the catalog.
fn other_openapi_documents(
    endpoint: &Discovery,
) -> std::collections::BTreeMap<String, openapi::Document> {
    aggregation::discovery::openapi(
        &endpoint.aggregator,
        computed::openapi::documents(&endpoint.aggregator.computed).clone(),
    )
}

/// The version and the media type of *aggregated discovery*, if the client has requested it. That
/// format describes all groups in one response, and is unrelated to the `aggregator`.
fn aggregated_format(context: &RequestContext) -> Option<(&'static str, &'static str)> {
    match context.accepted.shape {
        Shape::Discovery => Some(("v2", AGGREGATED)),
        Shape::DiscoveryBeta => Some(("v2beta1", AGGREGATED_BETA)),
        _ => None,
    }
}

fn extend_array(list: &mut Value, more: Vec<Value>) {
    if let Value::Array(list) = list {
        list.extend(more);
    }
}

/// Serves aggregated discovery: `/api` if `core` is true, and otherwise `/apis`.
async fn aggregated_page(
    endpoint: &Discovery,
    catalog: &Catalog,
    context: &RequestContext,
    core: bool,
) -> Response<Body> {
    let (version, media) = aggregated_format(context).unwrap_or(("v2", AGGREGATED));
    let mut document = discovery::aggregated(catalog, core, version);
    if !core {
        let more = computed::discovery::aggregated(&endpoint.aggregator.computed).await;
        extend_array(&mut document["items"], more);
        aggregation::discovery::items(&endpoint.aggregator, &mut document["items"]);
    }
    let body = Bytes::from(document.to_string());
    let mut response = respond::plain(StatusCode::OK, media, body);
    response
        .headers_mut()
        .insert(header::VARY, HeaderValue::from_static("Accept"));
    response
}

/// Serves a document with its hash as the `ETag`, or 304 if the client already has it.
async fn respond_with_etag(
    endpoint: &Discovery,
    context: &RequestContext,
    document: &openapi::Document,
    media: &'static str,
) -> Result<Response<Body>, ApiError> {
    let etag = format!("\"{}\"", document.etag);
    let if_none_match = context
        .headers
        .get(header::IF_NONE_MATCH)
        .and_then(|value| value.to_str().ok());
    let unchanged = if_none_match.is_some_and(|etags| {
        etags
            .split(',')
            .any(|one| one.trim().trim_start_matches("W/") == etag)
    });
    let mut response = if unchanged {
        respond::plain(StatusCode::NOT_MODIFIED, media, Bytes::new())
    } else {
        respond::plain(
            StatusCode::OK,
            media,
            endpoint.documents.body(document).await?,
        )
    };
    if let Ok(value) = HeaderValue::from_str(&etag) {
        response.headers_mut().insert(header::ETAG, value);
    }
    // A client that has the hash in the URL may cache the document forever.
    if context
        .query
        .text("hash")
        .is_some_and(|hash| hash.eq_ignore_ascii_case(&document.etag))
    {
        response.headers_mut().insert(
            header::CACHE_CONTROL,
            HeaderValue::from_static("public, max-age=31536000, immutable"),
        );
    }
    response
        .headers_mut()
        .insert(header::VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

async fn openapi_v2(
    endpoint: &Discovery,
    catalog: &Catalog,
    context: &RequestContext,
) -> Result<Response<Body>, ApiError> {
    let accepts = context
        .headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let protobuf = accepts.split(',').any(|media| {
        openapi::V2_PROTOBUF_ACCEPTED.contains(&media.split(';').next().unwrap_or_default().trim())
    });
    respond_with_etag(
        endpoint,
        context,
        &openapi::v2_document(
            catalog,
            aggregation::discovery::swagger(&endpoint.aggregator),
            protobuf,
        ),
        if protobuf {
            openapi::V2_PROTOBUF
        } else {
            "application/json"
        },
    )
    .await
}

fn paths(endpoint: &Discovery, catalog: &Catalog) -> Value {
    let mut paths: Vec<String> = [
        "/.well-known/openid-configuration",
        "/api",
        "/apis",
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/version",
    ]
    .iter()
    .map(ToString::to_string)
    .collect();
    for resource_type in catalog.resource_types() {
        let (group, version) = (&resource_type.group, &resource_type.version);
        if group.is_empty() {
            paths.push(format!("/api/{version}"));
        } else {
            paths.push(format!("/apis/{group}"));
            paths.push(format!("/apis/{group}/{version}"));
        }
    }
    for group in endpoint.aggregator.computed.iter() {
        let path = format!("/apis/{}", group.group());
        let versions = group.versions().iter();
        paths.extend(versions.map(|version| format!("{path}/{version}")));
        paths.push(path);
    }
    paths.sort();
    paths.dedup();
    json!({ "paths": paths })
}

/// Serves the OIDC discovery document and the public keys, with which others verify service account tokens.
pub(crate) fn identity(authority: &Authority, path: &str) -> Result<Response<Body>, ApiError> {
    let tokens = &authority.tokens();
    let (document, media) = match path {
        "/.well-known/openid-configuration" => (
            caravel_auth::oidc::configuration(tokens).ok_or_else(ApiError::no_such_resource)?,
            "application/json",
        ),
        "/openid/v1/jwks" => (
            caravel_auth::oidc::key_set(tokens),
            "application/jwk-set+json",
        ),
        _ => return Err(ApiError::no_such_resource()),
    };
    let mut response = respond::plain(StatusCode::OK, media, Bytes::from(document.to_string()));
    response.headers_mut().insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("public, max-age=3600"),
    );
    Ok(response)
}
