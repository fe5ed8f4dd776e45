//! The gRPC calls that get and list objects. Each is run as the equivalent HTTP request.

use crate::encoding::list::{GRPC, ensure_type_meta};
use crate::request::context::AsListMessage;
use crate::request::offload;
use crate::transport::grpc::call::{Call, decode, read_body};
use crate::transport::grpc::status::invalid;
use crate::transport::grpc::url::{Url, number};
use bytes::Bytes;
use caravel_rpc::cluster::v1::{
    GetObjectRequest, GetObjectResponse, ListObjectsRequest, ListObjectsResponse,
};
use http::{Method, header};
use serde::Deserialize;
use serde_json::value::RawValue;
use tonic::Status;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct List<'a> {
    api_version: String,
    kind: String,
    metadata: ListMeta,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ListMeta {
    resource_version: String,
    #[serde(rename = "continue")]
    token: String,
    remaining_item_count: Option<i64>,
}

pub(super) async fn get(
    call: &Call,
    request: GetObjectRequest,
) -> Result<GetObjectResponse, Status> {
    let object = get_subresource(call, &request, &request.subresource).await?;
    Ok(GetObjectResponse {
        object: object.into(),
    })
}

pub(super) async fn get_status(
    call: &Call,
    request: GetObjectRequest,
) -> Result<GetObjectResponse, Status> {
    let object = get_subresource(call, &request, "status").await?.into();
    Ok(GetObjectResponse { object })
}

pub(super) async fn get_subresource(
    call: &Call,
    request: &GetObjectRequest,
    subresource: &str,
) -> Result<Bytes, Status> {
    if !request.subresource.is_empty() && request.subresource != subresource {
        return Err(invalid("subresource", "must be empty in this call"));
    }
    let resource = request.resource.as_ref();
    let url = Url::object(resource, &request.namespace, &request.name, subresource)?
        .query(&[("resourceVersion", &request.resource_version)])?;
    call.get(url).await
}

pub(super) async fn list(
    call: &Call,
    request: ListObjectsRequest,
) -> Result<ListObjectsResponse, Status> {
    // The message has two fields for the continue token. `continue` is the older one.
    let token = match (&*request.r#continue, &*request.continue_token) {
        ("", token) | (token, "") => token,
        (older, token) if older == token => token,
        _ => return Err(invalid("continue_token", "differs from continue")),
    };
    let url = Url::collection(request.resource.as_ref(), &request.namespace)?.query(&[
        ("labelSelector", &request.label_selector),
        ("fieldSelector", &request.field_selector),
        ("limit", &number(request.limit)),
        ("continue", token),
        ("resourceVersion", &request.resource_version),
        ("resourceVersionMatch", &request.resource_version_match),
    ])?;
    let mut request = call.request(Method::GET, url, None)?;
    // Ask the list handler to encode the gRPC response itself, if it can.
    request.extensions_mut().insert(AsListMessage);
    let response = call.send(request).await?;
    let media_type = response.headers().get(header::CONTENT_TYPE);
    if media_type.is_some_and(|media_type| media_type == GRPC) {
        // The list is already encoded as a gRPC message. `respond_with` streams that message to the
        // client, and the empty value that this function returns is discarded.
        call.respond_with(response);
        return Ok(ListObjectsResponse::default());
    }
    let json = read_body(response.into_body()).await?;
    split(&json).await
}

/// Converts a JSON list, such as an aggregated API returns, to a gRPC response. Each item gets its
/// own `apiVersion` and `kind`.
pub(super) async fn split(json: &[u8]) -> Result<ListObjectsResponse, Status> {
    // A large list must wait for a permit, which limits how much expensive work runs at once. The
    // argument estimates the cost.
    offload::reserve(json.len() / 8).await;
    let list: List<'_> = decode(json)?;
    let items = list.items.unwrap_or_default().into_iter();
    let objects = items
        .map(|item| {
            ensure_type_meta(item.get().as_bytes(), &list.api_version, &list.kind).into_owned()
        })
        .collect();
    Ok(ListObjectsResponse {
        objects,
        api_version: list.api_version,
        kind: list.kind,
        resource_version: list.metadata.resource_version,
        r#continue: list.metadata.token.clone(),
        continue_token: list.metadata.token,
        remaining_item_count: list.metadata.remaining_item_count,
    })
}
