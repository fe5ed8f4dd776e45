//! The gRPC calls that delete an object or a collection. Each is run as the equivalent HTTP
//! request.

use super::{read, write};
use crate::transport::grpc::call::{Call, JSON};
use crate::transport::grpc::url::Url;
use caravel_rpc::cluster::v1::{
    DeleteCollectionRequest, DeleteCollectionResponse, DeleteObjectRequest, DeleteObjectResponse,
};
use http::Method;
use serde_json::{Value, json};
use tonic::Status;

pub(super) async fn object(
    call: &Call,
    request: DeleteObjectRequest,
) -> Result<DeleteObjectResponse, Status> {
    let resource = request.resource.as_ref();
    let url = Url::object(resource, &request.namespace, &request.name, "")?;
    let mut options = options(
        &request.propagation_policy,
        request.grace_period_seconds,
        request.dry_run,
    );
    options["preconditions"] = json!({"uid": non_empty(&request.uid), "resourceVersion": non_empty(&request.resource_version)});
    let content = (JSON, options.to_string().into_bytes());
    let deleted = write::send(call, Method::DELETE, url, content).await?;
    Ok(DeleteObjectResponse {
        object: deleted.object,
        warnings: deleted.warnings,
    })
}

pub(super) async fn collection(
    call: &Call,
    request: DeleteCollectionRequest,
) -> Result<DeleteCollectionResponse, Status> {
    let url = Url::collection(request.resource.as_ref(), &request.namespace)?.query(&[
        ("labelSelector", &request.label_selector),
        ("fieldSelector", &request.field_selector),
    ])?;
    let options = options(
        &request.propagation_policy,
        request.grace_period_seconds,
        request.dry_run,
    );
    let content = (JSON, options.to_string().into_bytes());
    let deleted = write::send(call, Method::DELETE, url, content).await?;
    let list = read::split(&deleted.object).await?;
    // To stay within gRPC's size limit, the list may have only the first of the deleted objects.
    // `remaining_item_count` is the number of the others.
    let omitted = usize::try_from(list.remaining_item_count.unwrap_or(0)).unwrap_or(0);
    let count = u32::try_from(list.objects.len().saturating_add(omitted)).unwrap_or(u32::MAX);
    Ok(DeleteCollectionResponse {
        objects: list.objects,
        warnings: deleted.warnings,
        count,
    })
}

fn options(propagation_policy: &str, grace_period_seconds: Option<i64>, is_dry_run: bool) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "DeleteOptions",
        "propagationPolicy": non_empty(propagation_policy),
        "gracePeriodSeconds": grace_period_seconds,
        "dryRun": is_dry_run.then_some(["All"]),
    })
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
