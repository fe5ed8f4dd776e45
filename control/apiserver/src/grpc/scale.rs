//! The `scale` subresource over gRPC. An update is the merge patch that `kubectl scale` sends.

use super::call::{Call, decode, dry_run, object_path, with_query};
use caravel_rpc::cluster::v1::{GetObjectRequest, Scale, UpdateScaleRequest};
use http::Method;
use serde_json::{Value, json};
use tonic::Status;

pub(super) async fn get(call: Call, request: GetObjectRequest) -> Result<Scale, Status> {
    let object = object_path(request.resource.as_ref(), &request.namespace, &request.name)?;
    let uri = format!("{object}/scale");
    scale(&call.bytes(Method::GET, uri, None).await?)
}

pub(super) async fn update(call: Call, request: UpdateScaleRequest) -> Result<Scale, Status> {
    let object = object_path(request.resource.as_ref(), &request.namespace, &request.name)?;
    let Some(replicas) = request.replicas else {
        return Err(Status::invalid_argument("replicas: required"));
    };
    let mut patch = json!({"spec": {"replicas": replicas}});
    if !request.resource_version.is_empty() {
        patch["metadata"] = json!({"resourceVersion": request.resource_version});
    }
    let uri = with_query(&format!("{object}/scale"), &[dry_run(request.dry_run)]);
    let content = ("application/merge-patch+json", patch.to_string().into());
    scale(&call.bytes(Method::PATCH, uri, Some(content)).await?)
}

fn scale(json: &[u8]) -> Result<Scale, Status> {
    let scale: Value = decode(json)?;
    let count = |value: &Value| value.as_i64().and_then(|number| number.try_into().ok());
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(Scale {
        replicas: count(&scale["spec"]["replicas"]).unwrap_or_default(),
        current_replicas: count(&scale["status"]["replicas"]).unwrap_or_default(),
        selector: text(&scale["status"]["selector"]),
        resource_version: text(&scale["metadata"]["resourceVersion"]),
    })
}
