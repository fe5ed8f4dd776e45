//! Server-side apply, which changes an object or creates it.

use caravel_api::{ApiError, FieldError, FieldErrors};
use caravel_registry::ownership;
use caravel_schema::managed::{self, ApplyError};
use caravel_schema::strict::Violation;
use http::Response;
use serde_json::Value;

use super::{Patch, invalid_patch};
use crate::authorization;
use crate::connection::body::Body;
use crate::encoding::version;
use crate::endpoints::verbs::{decode, respond_to_write};
use crate::request::context::RequestContext;
use crate::request::options::Validation;
use crate::write::{Current, Origin, Request, Target, Verb, Writer};

pub(super) async fn apply(
    writer: &Writer<'_>,
    context: &RequestContext,
    target: &Target,
    patch: &Patch,
) -> Result<Response<Body>, ApiError> {
    let resource_type = &target.resource_type;
    check_applied(&patch.value, target)?;
    let warnings = check_fields(target, patch, writer.options.validation)?;
    // Convert to the kind's main API version, in which managedFields are recorded. A manager that
    // applies in an older version then owns the same fields under their current names.
    let applied = &version::typed(&target.version, patch.value.clone())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    if let Some(path) = managed::ambiguous_list(applied, caravel_registry::types(resource_type)) {
        let why = format!("{path}: duplicate entries for a key, or an item that omits its key");
        return Err(untyped_error(target, &why));
    }

    // An apply that creates the object also needs the permission `create`.
    let authorize =
        || authorization::check_additional_verb(&writer.pipeline.store, context, "create");
    let mut request = Request::update(target).with_managed_fields();
    if target.subresource.is_empty() {
        request.verb = Verb::UpdateOrCreate(&authorize);
    }
    let mut edit = |current: Option<&Current<'_>>| {
        let object = if let Some(current) = current {
            let mut live = current.old.to_value();
            // Correct stale field ownership first. For example, older releases recorded a Service's
            // creator as the owner of its `clusterIP`, which this apply could delete.
            ownership::before_apply(resource_type, &mut live, applied);
            let object =
                target
                    .resource()
                    .from_value(merged(writer, target, Some(&live), applied)?);
            object.map_err(|error| invalid_patch(applied.to_string(), error.to_string()))?
        } else {
            let json = merged(writer, target, None, applied)?.to_string();
            let (object, _warnings) = decode(resource_type, json.as_bytes(), Validation::Ignore)?;
            object
        };
        // `Tracked` tells the writer that the object's managedFields are already updated.
        Ok((object, Origin::Tracked))
    };
    let done = writer.write(request, &mut edit).await?;
    respond_to_write(context, target, done, warnings)
}

/// Refuses unknown fields at every level of validation, as Kubernetes does. Duplicate fields are
/// refused only under strict validation, and are otherwise returned as warnings.
fn check_fields(
    target: &Target,
    patch: &Patch,
    validation: Validation,
) -> Result<Vec<String>, ApiError> {
    let violations = caravel_registry::strict_violations(&target.version, &patch.bytes);
    if violations.is_empty() {
        return Ok(Vec::new());
    }
    let refused = if validation == Validation::Strict {
        &violations
    } else {
        // The list has a limit, so duplicates could hide an unknown field. The parsed value has none.
        &caravel_registry::strict_violations(&target.version, patch.value.to_string().as_bytes())
    };
    if refused.is_empty() {
        return Ok(violations.iter().map(ToString::to_string).collect());
    }
    let fields = refused.iter().map(|violation| match violation {
        Violation::Unknown(path) => format!(".{path}: field not declared in schema"),
        Violation::Duplicate(_) => violation.to_string(),
    });
    Err(untyped_error(target, &Vec::from_iter(fields).join(", ")))
}

/// The error of Kubernetes' field manager for an applied configuration that does not fit its schema.
fn untyped_error(target: &Target, why: &str) -> ApiError {
    let Target {
        version,
        namespace,
        name,
        ..
    } = target;
    ApiError::bad_request(format!(
        "failed to create typed patch object ({namespace}/{name}; {}/{}, Kind={}): {why}",
        version.group, version.version, version.kind,
    ))
}

/// Merges `applied` into the `live` object, if there is one, and updates managedFields.
fn merged(
    writer: &Writer<'_>,
    target: &Target,
    live: Option<&Value>,
    applied: &Value,
) -> Result<Value, ApiError> {
    let ty = caravel_registry::types(&target.resource_type);
    let api_version = target.resource_type.api_version();
    let manager = writer.manager(target, &api_version, caravel_api::time::now());
    let force = writer.options.force.unwrap_or(false);
    let result = managed::apply(live, applied, ty, &manager, force).map_err(apply_error)?;
    // Decoding would drop such a null. A null that leaves a live map or list as it is does no harm.
    let invalid_null =
        |object| caravel_registry::invalid_null(&target.resource_type, target.subresource, object);
    if let Some(path) = invalid_null(applied).and_then(|_| invalid_null(&result)) {
        let error = FieldError::invalid(&path, "null", "must not be null: omit the field instead");
        let errors = FieldErrors(vec![error]);
        return Err(ApiError::invalid(
            &target.resource_type,
            &target.name,
            &errors,
        ));
    }
    Ok(result)
}

pub(crate) fn apply_error(error: ApplyError) -> ApiError {
    match error {
        ApplyError::Conflict { message, causes } => {
            let causes = causes.into_iter().map(|cause| (cause.message, cause.field));
            ApiError::apply_conflict(message, causes)
        }
        ApplyError::Malformed(why) => ApiError::bad_request(why),
    }
}

/// Checks that the applied configuration has the API version, kind and name of the request's path.
fn check_applied(applied: &Value, target: &Target) -> Result<(), ApiError> {
    let text = |pointer: &str| {
        applied
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let version = &target.version;
    if text("/apiVersion") != version.api_version() || text("/kind") != version.kind {
        return Err(ApiError::bad_request(format!(
            "Incorrect version specified in apply patch. Specified patch version: {}, expected: {}",
            text("/apiVersion"),
            version.api_version()
        )));
    }
    let name = text("/metadata/name");
    if !name.is_empty() && name != target.name {
        return Err(ApiError::bad_request(format!(
            "metadata.name: Invalid value: {name:?}: the name of the object ({name}) does not match the name on the URL ({})",
            target.name
        )));
    }
    Ok(())
}
