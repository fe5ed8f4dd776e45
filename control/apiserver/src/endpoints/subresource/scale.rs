//! The scale of a workload or a custom resource. Upstream: pkg/registry/apps/deployment/storage.

use super::{same_value, shown, untyped};
use crate::connection::body::Body;
use crate::conversion;
use crate::encoding::respond;
use crate::encoding::scale::{of as scale_of, set_replicas};
use crate::endpoints::verbs::patch::{self, Form, Patch};
use crate::endpoints::verbs::writer;
use crate::request::context::RequestContext;
use crate::request::negotiate::Shape;
use crate::server::ApiServer;
use crate::write::{Current, Origin, Request, Target, Writer, autoscaled};
use caravel_api::{ApiError, FieldError, FieldErrors, Path, ResourceType, table, time};
use caravel_schema::managed;
use http::{Response, StatusCode};
use serde_json::{Value, json};

/// The path at which a custom resource should say how many replicas it wants.
fn replicas_path(resource_type: &ResourceType) -> &str {
    caravel_registry::replicas(resource_type).map_or("", |replicas| replicas.path())
}

/// From the scale there is to the one that is wanted.
type Change = Box<dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync>;

/// Reads, replaces or patches a scale.
pub(crate) async fn scale(
    api: &ApiServer,
    context: &RequestContext,
    target: &Target,
    verb: &str,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    if verb == "get" {
        let entry = crate::endpoints::verbs::read::snapshot(api, context)
            .await?
            .entry(&target.key())
            .ok_or_else(|| {
                let scale = format!("{}/scale", target.resource_type.plural);
                ApiError::not_found_in(&target.resource_type.group, &scale, &target.name)
            })?;
        let json = conversion::read(api, &target.resource_type, entry.json.clone()).await?;
        let value: Value = serde_json::from_slice(&json).map_err(ApiError::internal)?;
        let mut scale = scale_of(&target.resource_type, &value).map_err(ApiError::internal)?;
        autoscaled::copy(&value, &mut scale);
        if scale["spec"]["replicas"].is_null() {
            let path = replicas_path(&target.resource_type);
            return Err(ApiError::internal(format!(
                "the spec replicas field {path:?} does not exist"
            )));
        }
        return answer(context, &scale);
    }
    let writer = writer(
        api,
        context,
        if verb == "patch" {
            "PatchOptions"
        } else {
            "UpdateOptions"
        },
    )?;
    let mut applies = false;
    let change: Change = if verb == "patch" {
        let mut patch = Patch::read(context, &target.resource_type, body).await?;
        patch::check_options(&writer.options, patch.form)?;
        applies = patch.form == Form::Apply;
        if applies {
            check_applied(target, &patch.value)?;
            // A scale has one field to say, so what it becomes is what a merge makes of it.
            patch.form = Form::Merge;
        }
        let ty = api.schema.of("io.k8s.api.autoscaling.v1.Scale");
        Box::new(move |old| patch.apply(old.clone(), ty))
    } else {
        let wanted = untyped(context, body, "Scale", "").await?;
        same_value(target, "Scale", &wanted)?;
        Box::new(move |_| Ok(wanted.clone()))
    };
    let request = Request::update(target).with_managed_fields();
    let done = writer
        .update(request, Origin::Tracked, |current: &Current<'_>| {
            let mut value = current.old.to_value();
            let wanted =
                change(&scale_of(&target.resource_type, &value).map_err(ApiError::internal)?)?;
            let replicas = match wanted.pointer("/spec/replicas") {
                Some(Value::Null) if verb == "patch" => {
                    let path = replicas_path(&target.resource_type);
                    return Err(ApiError::bad_request(format!(
                        "the spec replicas field {path:?} cannot be empty"
                    )));
                }
                None | Some(Value::Null) => Value::from(0),
                Some(replicas) => replicas.clone(),
            };
            let number = replicas
                .as_i64()
                .and_then(|number| i32::try_from(number).ok());
            let Some(number) = number.filter(|number| *number >= 0) else {
                let errors = vec![FieldError::invalid(
                    &Path::new("spec").child("replicas"),
                    replicas,
                    "must be greater than or equal to 0",
                )];
                return Err(ApiError::invalid_kind(
                    "autoscaling",
                    "Scale",
                    &target.name,
                    &FieldErrors(errors),
                ));
            };
            if applies {
                let live = without_zero(target, value);
                value = patch::merged(&writer, target, Some(&live), &applied(target, number))?;
            } else {
                value = scaled(&writer, target, value, number);
            }
            autoscaled::copy(&wanted, &mut value);
            value["metadata"]["resourceVersion"] = wanted
                .pointer("/metadata/resourceVersion")
                .cloned()
                .unwrap_or(Value::Null);
            let object = target.resource().from_value(value);
            object.map_err(|error| ApiError::bad_request(error.to_string()))
        })
        .await?;
    let value: Value = serde_json::from_slice(&done.json).map_err(ApiError::internal)?;
    let scale = scale_of(&target.resource_type, &value).map_err(ApiError::bad_request)?;
    answer(context, &scale)
}

/// The object with these replicas, and with the writer as their owner.
fn scaled(writer: &Writer<'_>, target: &Target, object: Value, replicas: i32) -> Value {
    let resource_type = &target.resource_type;
    let old = without_zero(target, object);
    let mut new = old.clone();
    set_replicas(resource_type, &mut new, replicas);
    let mut new = without_zero(target, new);
    let api_version = resource_type.api_version();
    let manager = writer.manager(target, &api_version, time::now());
    managed::track_values(
        Some(&old),
        &mut new,
        caravel_registry::types(resource_type),
        &manager,
    );
    set_replicas(resource_type, &mut new, replicas);
    new
}

/// Upstream tracks ownership on the Scale, which omits a zero. So scaling to zero leaves the field without an owner.
fn without_zero(target: &Target, mut object: Value) -> Value {
    let replicas = caravel_registry::replicas(&target.resource_type);
    let path = replicas.map_or(".spec.replicas", |replicas| replicas.path());
    let (parent, name) = path.rsplit_once('.').unwrap_or_default();
    if let Some(Value::Object(members)) = object.pointer_mut(&parent.replace('.', "/")) {
        members.retain(|key, value| key != name || *value != 0);
    }
    object
}

/// kubectl sends the object's own kind.
fn check_applied(target: &Target, scale: &Value) -> Result<(), ApiError> {
    same_value(target, "Scale", scale)?;
    let is_scale = scale["kind"] == "Scale" || scale["kind"] == target.resource_type.kind.as_str();
    if is_scale && !scale["spec"]["replicas"].is_null() {
        return Ok(());
    }
    Err(ApiError::bad_request(
        "an applied scale must be of the kind Scale and have spec.replicas",
    ))
}

/// What a manager applies to the whole object when it applies a scale: so it owns the replicas, and meets their other owners.
fn applied(target: &Target, replicas: i32) -> Value {
    let resource_type = &target.resource_type;
    let mut object = json!({"apiVersion": resource_type.api_version(), "kind": resource_type.kind.as_str(), "metadata": {"name": target.name}});
    set_replicas(resource_type, &mut object, replicas);
    object
}

fn answer(context: &RequestContext, scale: &Value) -> Result<Response<Body>, ApiError> {
    if context.accepted.shape != Shape::Table {
        return shown(context, StatusCode::OK, scale);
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
