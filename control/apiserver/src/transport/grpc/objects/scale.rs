//! The `scale` subresource over gRPC. An update is the merge patch that `kubectl scale` sends.

use super::{read, write};
use crate::transport::grpc::call::{Call, decode};
use crate::transport::grpc::status::invalid;
use crate::transport::grpc::url::{Url, dry_run};
use caravel_rpc::cluster::v1::{GetObjectRequest, Scale, UpdateScaleRequest};
use http::Method;
use serde_json::{Value, json};
use tonic::Status;

pub(super) async fn get(call: &Call, request: GetObjectRequest) -> Result<Scale, Status> {
    let json = read::get_subresource(call, &request, "scale").await?;
    scale(&json, Vec::new())
}

pub(super) async fn update(call: &Call, request: UpdateScaleRequest) -> Result<Scale, Status> {
    let resource = request.resource.as_ref();
    let url = Url::object(resource, &request.namespace, &request.name, "scale")?
        .query(&[dry_run(request.dry_run)])?;
    let Some(replicas) = request.replicas else {
        return Err(invalid("replicas", "required"));
    };
    let mut patch = json!({"spec": {"replicas": replicas}});
    if !request.resource_version.is_empty() {
        patch["metadata"] = json!({"resourceVersion": request.resource_version});
    }
    let content = (
        "application/merge-patch+json",
        patch.to_string().into_bytes(),
    );
    let written = write::send(call, Method::PATCH, url, content).await?;
    scale(&written.object, written.warnings)
}

fn scale(json: &[u8], warnings: Vec<String>) -> Result<Scale, Status> {
    let scale: Value = decode(json)?;
    let count = |value: &Value| value.as_i64().and_then(|number| number.try_into().ok());
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Ok(Scale {
        replicas: count(&scale["spec"]["replicas"]).unwrap_or_default(),
        current_replicas: count(&scale["status"]["replicas"]).unwrap_or_default(),
        selector: text(&scale["status"]["selector"]),
        resource_version: text(&scale["metadata"]["resourceVersion"]),
        warnings,
    })
}
