//! The gRPC calls that create, replace and patch objects and their subresources. Each call is run
//! as the equivalent HTTP request.

use crate::encoding::respond;
use crate::transport::grpc::call::{Call, JSON, read_body};
use crate::transport::grpc::status::invalid;
use crate::transport::grpc::url::{Url, dry_run, flag};
use caravel_rpc::cluster::v1::{
    ApplyObjectRequest, ApplyObjectResponse, CreateObjectRequest, FieldValidation,
    PatchObjectRequest, PatchType, UpdateObjectRequest, WriteObjectResponse,
};
use http::{Method, StatusCode};
use tonic::Status;

pub(super) async fn create(
    call: &Call,
    request: CreateObjectRequest,
) -> Result<WriteObjectResponse, Status> {
    let resource = request.resource.as_ref();
    let url = match (&*request.name, &*request.subresource) {
        ("", "") => Url::collection(resource, &request.namespace)?,
        (_, "") => {
            let problem = "must be empty without a subresource; set metadata.name in the object";
            return Err(invalid("name", problem));
        }
        (name, subresource) => Url::object(resource, &request.namespace, name, subresource)?,
    };
    let url = with_options(
        url,
        &request.field_manager,
        request.field_validation,
        request.dry_run,
    )?;
    send(call, Method::POST, url, document(request.object)).await
}

pub(super) async fn update(
    call: &Call,
    request: UpdateObjectRequest,
) -> Result<WriteObjectResponse, Status> {
    let url = Url::object(
        request.resource.as_ref(),
        &request.namespace,
        &request.name,
        &request.subresource,
    )?;
    let url = with_options(
        url,
        &request.field_manager,
        request.field_validation,
        request.dry_run,
    )?;
    send(call, Method::PUT, url, document(request.object)).await
}

pub(super) async fn patch(
    call: &Call,
    request: PatchObjectRequest,
) -> Result<WriteObjectResponse, Status> {
    let media_type = match PatchType::try_from(request.patch_type) {
        Ok(PatchType::Json) => "application/json-patch+json",
        Ok(PatchType::Merge) => "application/merge-patch+json",
        Ok(PatchType::StrategicMerge) => "application/strategic-merge-patch+json",
        Ok(PatchType::Apply) => "application/apply-patch+yaml",
        Ok(PatchType::Unspecified) => return Err(invalid("patch_type", "required")),
        Err(error) => return Err(invalid("patch_type", error)),
    };
    let url = Url::object(
        request.resource.as_ref(),
        &request.namespace,
        &request.name,
        &request.subresource,
    )?;
    let url = with_options(
        url,
        &request.field_manager,
        request.field_validation,
        request.dry_run,
    )?;
    let url = url.query(&[("force", flag(request.force))])?;
    send(call, Method::PATCH, url, (media_type, request.patch)).await
}

pub(super) async fn apply(
    call: &Call,
    request: ApplyObjectRequest,
) -> Result<ApplyObjectResponse, Status> {
    apply_to(call, request, "").await
}

pub(super) async fn apply_status(
    call: &Call,
    request: ApplyObjectRequest,
) -> Result<ApplyObjectResponse, Status> {
    apply_to(call, request, "status").await
}

async fn apply_to(
    call: &Call,
    request: ApplyObjectRequest,
    subresource: &str,
) -> Result<ApplyObjectResponse, Status> {
    let validation = if request.strict {
        FieldValidation::Strict
    } else {
        FieldValidation::Unspecified
    };
    let request = PatchObjectRequest {
        resource: request.resource,
        namespace: request.namespace,
        name: request.name,
        subresource: subresource.to_owned(),
        patch: request.object,
        field_manager: request.field_manager,
        field_validation: validation.into(),
        dry_run: request.dry_run,
        patch_type: PatchType::Apply.into(),
        force: request.force,
    };
    let written = patch(call, request).await?;
    Ok(ApplyObjectResponse {
        object: written.object,
        warnings: written.warnings,
        created: written.created,
    })
}

/// Sends a write. `content` is the body's media type and the body.
pub(super) async fn send(
    call: &Call,
    method: Method,
    url: Url,
    content: (&'static str, Vec<u8>),
) -> Result<WriteObjectResponse, Status> {
    let request = call.request(method, url, Some(content))?;
    let (head, body) = call.send(request).await?.into_parts();
    let object = read_body(body).await?.into();
    Ok(WriteObjectResponse {
        object,
        warnings: respond::warnings(&head.headers),
        created: head.status == StatusCode::CREATED,
    })
}

fn with_options(url: Url, manager: &str, validation: i32, is_dry_run: bool) -> Result<Url, Status> {
    let validation = match FieldValidation::try_from(validation) {
        Ok(FieldValidation::Unspecified) => "",
        Ok(FieldValidation::Ignore) => "Ignore",
        Ok(FieldValidation::Warn) => "Warn",
        Ok(FieldValidation::Strict) => "Strict",
        Err(error) => return Err(invalid("field_validation", error)),
    };
    url.query(&[
        ("fieldManager", manager),
        ("fieldValidation", validation),
        dry_run(is_dry_run),
    ])
}

/// Pairs a document with its media type. As in kubectl, it is JSON if it starts with a brace, and
/// otherwise YAML.
fn document(object: Vec<u8>) -> (&'static str, Vec<u8>) {
    match object.trim_ascii_start().first() {
        None | Some(b'{') => (JSON, object),
        Some(_) => ("application/yaml", object),
    }
}
