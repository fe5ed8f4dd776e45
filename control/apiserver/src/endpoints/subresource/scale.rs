//! Serves the `scale` subresource of workloads and custom resources. Upstream:
//! pkg/registry/apps/deployment/storage.
//!
//! A Scale is not stored, but derived from its *parent*, such as a Deployment. A write therefore
//! derives the current Scale, changes it, and copies the result back (`Change::apply_to`). The
//! managedFields are translated both ways too, so that the client becomes the manager of the
//! parent's replica count.

use caravel_api::{ApiError, FieldError, FieldErrors, Path, ResourceType, table, time};
use caravel_registry::tolerated;
use caravel_schema::managed::{self, BEFORE_FIRST_APPLY};
use caravel_schema::{Schema, TypeRef};
use http::{Response, StatusCode};
use serde_json::{Value, json};

use super::{check_value_matches_path, decode_body_as_value, respond_with_object};
use crate::connection::body::Body;
use crate::conversion;
use crate::encoding::respond;
use crate::encoding::scale::{of as scale_of, set_replicas};
use crate::endpoints::verbs::patch::{self, Patch, PatchType};
use crate::endpoints::verbs::{read, writer};
use crate::request::context::RequestContext;
use crate::request::negotiate::Shape;
use crate::request::options::Validation;
use crate::write::{Current, Origin, Pipeline, Request, Target, Writer, autoscaled, check_uid};

const API_VERSION: &str = "autoscaling/v1";

/// The scale that a client sent to the subresource.
enum Change {
    Replace(Value),
    Patch(Patch),
}

/// Reads, replaces or patches a scale.
pub(crate) async fn scale(
    pipeline: &Pipeline,
    context: &RequestContext,
    target: &Target,
    verb: &str,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let resource_type = &target.resource_type;
    let (writer, change) = match verb {
        "get" => return respond_with_scale(context, &get(pipeline, context, target).await?),
        "patch" => {
            let writer = writer(pipeline, context, "PatchOptions")?;
            let patch = Patch::read(context, resource_type, body).await?;
            patch::check_options(&writer.options, patch.patch_type)?;
            if patch.patch_type == PatchType::Apply {
                check_applied(target, &patch.value)?;
                let is_apply = true;
                check_fields(context, &writer, target, &patch.value, is_apply)?;
            }
            (writer, Change::Patch(patch))
        }
        _ => {
            let writer = writer(pipeline, context, "UpdateOptions")?;
            let scale = decode_body_as_value(context, body, "Scale", "").await?;
            check_value_matches_path(target, "Scale", &scale)?;
            let is_apply = false;
            check_fields(context, &writer, target, &scale, is_apply)?;
            (writer, Change::Replace(scale))
        }
    };
    // The change is applied to the parent workload, which is the object that is stored.
    let edit = |current: &Current<'_>| {
        let mut object = current.old.to_value();
        change.apply_to(&mut object, &writer, target)?;
        let object = target.resource().from_value(object);
        object.map_err(|error| ApiError::bad_request(error.to_string()))
    };
    let request = Request::update(target).with_managed_fields();
    // `Origin::Tracked` means that `edit` has already updated the managedFields.
    let done = writer.update(request, Origin::Tracked, edit).await?;
    let object: Value = serde_json::from_slice(&done.json).map_err(ApiError::internal)?;
    let scale = scale_of(resource_type, &object).map_err(ApiError::bad_request)?;
    respond_with_scale(context, &scale)
}

async fn get(
    pipeline: &Pipeline,
    context: &RequestContext,
    target: &Target,
) -> Result<Value, ApiError> {
    let resource_type = &target.resource_type;
    let entry = read::snapshot(&pipeline.store, context)
        .await?
        .entry(&target.key());
    let entry = entry.ok_or_else(|| {
        let resource = format!("{}/scale", resource_type.plural);
        ApiError::not_found_in(&resource_type.group, &resource, &target.name)
    })?;
    let json =
        conversion::from_storage(&pipeline.converter, resource_type, entry.json.clone()).await?;
    let object: Value = serde_json::from_slice(&json).map_err(ApiError::internal)?;
    let mut scale = scale_of(resource_type, &object).map_err(ApiError::internal)?;
    // This copies the annotation that marks a workload as scaled to zero by its autoscaler.
    autoscaled::copy(&object, &mut scale);
    if scale["spec"]["replicas"].is_null() {
        let path = replicas_path(resource_type);
        let message = format!("the spec replicas field {path:?} does not exist");
        return Err(ApiError::internal(message));
    }
    Ok(scale)
}

impl Change {
    /// Applies the change to the Scale of the workload `object`, and copies the result to `object`.
    fn apply_to(
        &self,
        object: &mut Value,
        writer: &Writer<'_>,
        target: &Target,
    ) -> Result<(), ApiError> {
        let (resource_type, path) = (&target.resource_type, replicas_path(&target.resource_type));
        let mut old = scale_of(resource_type, object).map_err(ApiError::internal)?;
        // Give the Scale the managedFields entries of the workload's replica count.
        managed::scale::to_subresource(object, path, &mut old);
        let manager = writer.manager(target, API_VERSION, time::now());
        let (new, has_updated_managed_fields) = match self {
            Self::Replace(scale) => (scale.clone(), false),
            Self::Patch(patch) if patch.patch_type == PatchType::Apply => (
                server_side_apply(writer, &manager, &old, &patch.value)?,
                true,
            ),
            Self::Patch(patch) => (patch.apply(old.clone(), scale_type())?, false),
        };
        // Only a custom resource can lack a replica count. A patch must then supply one.
        let is_unset = |scale: &Value| scale.pointer("/spec/replicas") == Some(&Value::Null);
        if matches!(self, Self::Patch(_)) && is_unset(&old) && is_unset(&new) {
            let message = format!("the spec replicas field {path:?} cannot be empty");
            return Err(ApiError::bad_request(message));
        }
        let replicas = replica_count(target, &new)?;
        let uid = |scale: &Value| scale["metadata"]["uid"].as_str().map(str::to_owned);
        check_uid(target, uid(&new).as_deref(), &uid(&old).unwrap_or_default())?;

        set_replicas(resource_type, object, replicas);
        autoscaled::copy(&new, object);
        // The Scale's resourceVersion becomes the precondition of the write.
        object["metadata"]["resourceVersion"] = new["metadata"]["resourceVersion"].clone();
        // `tracked` is a Scale with the new managedFields. A server-side apply has already computed
        // them. For other changes, they come from comparing the old and the new replica count.
        let tracked = if has_updated_managed_fields {
            new
        } else {
            let mut updated = without_zero(json!({"spec": {"replicas": replicas}}));
            let old = without_zero(old);
            managed::track_values(Some(&old), &mut updated, scale_type(), &manager);
            updated
        };
        managed::scale::to_parent(&tracked, path, object);
        Ok(())
    }
}

/// Merges the `applied` Scale into `old` by server-side apply. `writer` has the request's options,
/// and `manager` is the field manager under which the change is recorded.
fn server_side_apply(
    writer: &Writer<'_>,
    manager: &managed::Writer<'_>,
    old: &Value,
    applied: &Value,
) -> Result<Value, ApiError> {
    let old = without_zero(old.clone());
    let merge = |force| managed::apply(Some(&old), applied, scale_type(), manager, force);
    let mut result = merge(writer.options.force.unwrap_or(false));
    // If the replicas have no recorded manager, Kubernetes reports a conflict with the placeholder
    // `before-first-apply`. Earlier Caravel releases accepted such an apply, and clients may rely
    // on that. So the merge is repeated with `force`, and the client gets a warning.
    let mut owners = old["metadata"]["managedFields"]
        .as_array()
        .into_iter()
        .flatten();
    if result.is_err() && owners.all(|owner| owner["manager"] == BEFORE_FIRST_APPLY) {
        result = merge(true);
        if let Some(annotations) = writer.annotations {
            annotations
                .warn("spec.replicas had no manager; Kubernetes refuses this apply without force");
        }
    }
    result.map_err(patch::apply_error)
}

/// The Scale's replica count. An absent count means zero.
fn replica_count(target: &Target, scale: &Value) -> Result<i32, ApiError> {
    let replicas = &scale["spec"]["replicas"];
    if replicas.is_null() {
        return Ok(0);
    }
    let number = replicas
        .as_u64()
        .and_then(|number| i32::try_from(number).ok());
    number.ok_or_else(|| {
        let path = Path::new("spec").child("replicas");
        let why = "must be greater than or equal to 0";
        let errors = FieldErrors(vec![FieldError::invalid(&path, replicas.clone(), why)]);
        ApiError::invalid_kind("autoscaling", "Scale", &target.name, &errors)
    })
}

/// Removes a replica count of zero, as Go's encoding of a Scale does. As in Kubernetes, an update
/// to zero then leaves the field without an owner.
fn without_zero(mut scale: Value) -> Value {
    if let Some(Value::Object(spec)) = scale.get_mut("spec") {
        spec.retain(|_, value| *value != 0);
    }
    scale
}

fn scale_type() -> TypeRef<'static> {
    Schema::get().of("io.k8s.api.autoscaling.v1.Scale")
}

fn replicas_path(resource_type: &ResourceType) -> &str {
    let custom = caravel_registry::replicas(resource_type);
    custom.map_or(managed::scale::REPLICAS, |replicas| replicas.path())
}

/// Checks the name and the kind of an applied Scale. The kind of the parent workload, such as
/// Deployment, is accepted too, because kubectl sends that.
fn check_applied(target: &Target, scale: &Value) -> Result<(), ApiError> {
    check_value_matches_path(target, "Scale", scale)?;
    if scale["kind"] == "Scale" || scale["kind"] == target.resource_type.kind.as_str() {
        return Ok(());
    }
    Err(ApiError::bad_request(
        "an applied scale must be of the kind Scale",
    ))
}

/// Warns of unknown fields, or refuses them in an apply and under strict validation.
///
/// A misspelt `replicas` in an apply could remove the count, and so stop every pod. An apply
/// without `spec.replicas` must therefore have the kind Scale.
fn check_fields(
    context: &RequestContext,
    writer: &Writer<'_>,
    target: &Target,
    sent: &Value,
    is_apply: bool,
) -> Result<(), ApiError> {
    // kubectl sends the parent's kind. Only `spec.replicas` is read then, so no schema is checked.
    if sent["kind"] == target.resource_type.kind.as_str() {
        let why = "an applied scale of the parent's kind must have spec.replicas";
        return if is_apply && sent["spec"]["replicas"].is_null() {
            Err(ApiError::bad_request(why))
        } else {
            Ok(())
        };
    }
    let unknown = caravel_schema::unknown_fields(sent.to_string().as_bytes(), scale_type());
    let unknown: Vec<String> = unknown.iter().map(ToString::to_string).collect();
    if !unknown.is_empty() && (is_apply || writer.options.validation == Validation::Strict) {
        let why = format!("strict decoding error: {}", unknown.join(", "));
        return Err(ApiError::bad_request(why));
    }
    for text in &unknown {
        context.annotations.warn(text);
    }
    if !matches!(sent["status"], Value::Null | Value::Object(_)) {
        let fault = "status: ignored, because it is not an object";
        context.annotations.warn(&tolerated::warning(fault));
    }
    Ok(())
}

fn respond_with_scale(context: &RequestContext, scale: &Value) -> Result<Response<Body>, ApiError> {
    if context.accepted.shape != Shape::Table {
        return respond_with_object(context, StatusCode::OK, scale);
    }
    let (columns, cells) = table::of_scale(scale, time::now());
    let object = json!({"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": scale["metadata"]});
    let table = json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": {"resourceVersion": scale["metadata"]["resourceVersion"]},
        "columnDefinitions": columns,
        "rows": [{"cells": cells, "object": object}],
    });
    Ok(respond::document(
        StatusCode::OK,
        table.to_string().into(),
        context.accepted,
    ))
}
