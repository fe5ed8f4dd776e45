//! The patch verb: JSON Patch, merge patch, strategic merge patch, and server-side apply, which can also create an object.
//! Upstream: apiserver/pkg/endpoints/handlers/patch.go.

mod apply;
mod status;

pub(crate) use apply::apply_error;

use super::{check_depth, read, respond_to_write, writer, yaml_to_json};
use crate::authorization;
use crate::connection::body::Body;
use crate::encoding::version;
use crate::request::context::RequestContext;
use crate::request::offload;
use crate::request::options::{Validation, WriteOptions, refuse_invalid_options};
use crate::write::{Current, Origin, Pipeline, Request, Target};
use bytes::Bytes;
use caravel_api::{ApiError, FieldError, FieldErrors, Path, ResourceType};
use caravel_registry::Object;
use caravel_schema::patch::{PatchError, merge, strategic};
use http::{Response, header};
use serde_json::Value;

/// The patch type, which the content type selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatchType {
    Json,
    Merge,
    Strategic,
    Apply,
}

const PATCH_TYPES: &[(&str, PatchType)] = &[
    ("application/json-patch+json", PatchType::Json),
    ("application/merge-patch+json", PatchType::Merge),
    (
        "application/strategic-merge-patch+json",
        PatchType::Strategic,
    ),
    ("application/apply-patch+yaml", PatchType::Apply),
];

/// The patch types that a kind accepts. A custom resource accepts no strategic merge patch, because
/// its schema has no merge keys.
fn accepted_patch_types(
    resource_type: &ResourceType,
) -> impl Iterator<Item = &'static (&'static str, PatchType)> {
    let is_custom = resource_type.custom.is_some();
    PATCH_TYPES
        .iter()
        .filter(move |(_, patch_type)| !is_custom || *patch_type != PatchType::Strategic)
}

pub(crate) fn patch_type(
    context: &RequestContext,
    resource_type: &ResourceType,
) -> Result<PatchType, ApiError> {
    let content_type = context
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    accepted_patch_types(resource_type)
        .find(|(name, _)| name.eq_ignore_ascii_case(media_type))
        .map(|(_, patch_type)| *patch_type)
        .ok_or_else(|| {
            let accepted: Vec<&str> = accepted_patch_types(resource_type)
                .map(|(name, _)| *name)
                .collect();
            ApiError::unsupported_media_type(&accepted)
        })
}

/// A patch as it was sent.
pub(crate) struct Patch {
    pub patch_type: PatchType,
    bytes: Bytes,
    pub value: Value,
}

impl Patch {
    pub(crate) async fn read(
        context: &RequestContext,
        resource_type: &ResourceType,
        body: Body,
    ) -> Result<Self, ApiError> {
        let patch_type = patch_type(context, resource_type)?;
        let mut bytes = read(body).await?;
        if patch_type == PatchType::Apply {
            // YAML aliases can expand a short document, so such a patch is moved off the async
            // workers.
            super::reserve_for_aliases(&bytes).await;
            let validation = WriteOptions::parse(&context.query, None, "PatchOptions")?.validation;
            check_keys(&bytes, validation)?
                .iter()
                .for_each(|text| context.annotations.warn(text));
            bytes = yaml_to_json(&bytes, caravel_registry::types(resource_type))?;
        }
        let patch = Self::parse(patch_type, bytes)?;
        // Each `copy` operation of a JSON Patch can double the object's size, so a patch that has
        // one is moved off the async workers, however short it is.
        let mut operations = patch.value.as_array().into_iter().flatten();
        if operations.any(|operation| operation["op"] == "copy") {
            offload::reserve(offload::MEDIUM).await;
        }
        Ok(patch)
    }

    pub(crate) fn parse(patch_type: PatchType, bytes: Bytes) -> Result<Self, ApiError> {
        check_depth(&bytes)?;
        let value = serde_json::from_slice(&bytes)
            .map_err(|error| ApiError::bad_request(format!("error decoding patch: {error}")))?;
        Ok(Self {
            patch_type,
            bytes,
            value,
        })
    }

    /// Whether the result can depend on the object's managedFields.
    fn may_use_managed_fields(&self) -> bool {
        let mut metadata = self.value["metadata"].as_object().into_iter().flatten();
        self.patch_type == PatchType::Json
            || metadata.any(|(key, _)| key.ends_with("managedFields"))
    }

    /// Applies a JSON, merge or strategic merge patch to a value of the type `ty`.
    pub(crate) fn apply(
        &self,
        old: Value,
        ty: caravel_schema::TypeRef<'_>,
    ) -> Result<Value, ApiError> {
        match self.patch_type {
            PatchType::Json => version::apply_json_patch(&old, &self.bytes).map_err(refused),
            PatchType::Merge => Ok(merge::apply_owned(old, &self.value)),
            PatchType::Strategic => {
                strategic::apply_owned(old, self.value.clone(), ty).map_err(refused)
            }
            PatchType::Apply => Err(ApiError::internal("server-side apply is not a plain patch")),
        }
    }
}

/// Finds the keys of a YAML body that are duplicated, or that change when converted to JSON. Returns warnings, or an error for
/// duplicates under strict validation.
pub(super) fn check_keys(yaml: &[u8], validation: Validation) -> Result<Vec<String>, ApiError> {
    if validation == Validation::Ignore {
        return Ok(Vec::new());
    }
    let found = caravel_yaml::check_keys(yaml);
    if validation == Validation::Strict && !found.duplicate.is_empty() {
        let found = [found.duplicate, found.converted].concat().join("\n  ");
        return Err(ApiError::bad_request(format!(
            "error strict decoding YAML: yaml: unmarshal errors:\n  {found}"
        )));
    }
    Ok([found.duplicate, found.converted].concat())
}

fn refused(error: PatchError) -> ApiError {
    let text = error.to_string();
    match error.code() {
        413 => ApiError::too_large(text),
        422 => ApiError::new(
            422,
            "Invalid",
            format!("the server rejected our request due to an error in our request: {text}"),
        ),
        _ => ApiError::bad_request(text),
    }
}

/// Serves a PATCH of an object or of its status.
pub(crate) async fn patch(
    pipeline: &Pipeline,
    context: &RequestContext,
    target: &Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let mut writer = writer(pipeline, context, "PatchOptions")?;
    let patch = Patch::read(context, &target.resource_type, body).await?;
    check_options(&writer.options, patch.patch_type)?;
    if patch.patch_type == PatchType::Apply {
        return apply::apply(&writer, context, target, &patch).await;
    }
    let mut warnings = Vec::new();
    let validation = std::mem::take(&mut writer.options.validation);
    // An error message quotes the patched object only if the user is also authorized to `get` the
    // object. That matters for nodes: the authorizer lets a node patch the status of any pod, but
    // read only its own pods.
    let quote = |result: &Value| match authorization::check_additional_verb(
        &pipeline.store,
        context,
        "get",
    ) {
        Ok(()) => without_managed_fields(result.clone()).to_string(),
        Err(_) => patch.value.to_string(),
    };
    let edit = |current: &Current<'_>| {
        warnings.clear();
        // This fast path handles ordinary patches of the status, and returns `None` for any other
        // patch.
        if let Some(object) = patch.apply_to_status(target, current, validation) {
            return Ok(object);
        }
        let (object, unknown) = patched(target, &patch, current.old, validation, &quote)?;
        warnings = unknown;
        Ok(object)
    };
    let request = Request {
        reads_managed_fields: patch.may_use_managed_fields(),
        ..Request::update(target)
    };
    let done = writer.update(request, Origin::Patch, edit).await;
    respond_to_write(context, target, done?, warnings)
}

/// Returns the patched object, and the warnings about its fields. `quote` renders the result for an error message.
fn patched(
    target: &Target,
    patch: &Patch,
    old: &dyn Object,
    validation: Validation,
    quote: &dyn Fn(&Value) -> String,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    let version = &target.version;
    // The patch is applied to the object's JSON in the API version of the request.
    let apply = || {
        patch.apply(
            version::to_value(version, old),
            caravel_registry::types(version),
        )
    };
    let value = apply()?;
    let mut unknown = Vec::new();
    if validation != Validation::Ignore {
        let json = serde_json::to_vec(&value).map_err(ApiError::internal)?;
        unknown = caravel_registry::unknown_fields(version, &json);
    }
    if validation == Validation::Strict && !unknown.is_empty() {
        let why = format!("strict decoding error: {}", unknown.join(", "));
        return Err(invalid_patch(quote(&value), why));
    }
    match version::from_value(version, value) {
        Ok(object) => Ok((object, unknown)),
        // For a strategic merge patch, Kubernetes' message quotes the patch instead of the result.
        Err(error) if patch.patch_type == PatchType::Strategic => Err(invalid_patch(
            format_like_go(&patch.value),
            error.to_string(),
        )),
        // `value` was consumed, so the patch is applied again for the message.
        Err(error) => Err(invalid_patch(quote(&apply()?), error.to_string())),
    }
}

fn without_managed_fields(mut object: Value) -> Value {
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    object
}

fn invalid_patch(text: String, why: impl Into<String>) -> ApiError {
    let errors = FieldErrors(vec![FieldError::invalid(&Path::new("patch"), text, why)]);
    ApiError::invalid_kind("", "", "", &errors)
}

/// Formats a value as Go's `%+v` does: `map[data:map[a:5]]`.
fn format_like_go(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!(
            "[{}]",
            items
                .iter()
                .map(format_like_go)
                .collect::<Vec<_>>()
                .join(" ")
        ),
        Value::Object(members) => {
            let mut members: Vec<_> = members.iter().collect();
            members.sort_by_key(|(name, _)| *name);
            let members: Vec<_> = members
                .into_iter()
                .map(|(name, value)| format!("{name}:{}", format_like_go(value)))
                .collect();
            format!("map[{}]", members.join(" "))
        }
        other => other.to_string(),
    }
}

pub(crate) fn check_options(options: &WriteOptions, patch_type: PatchType) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    if patch_type == PatchType::Apply {
        if !options.manager_given {
            errors.push(FieldError::required(
                &Path::new("fieldManager"),
                "is required for apply patch",
            ));
        }
    } else if options.force.is_some() {
        errors.push(FieldError::forbidden(
            &Path::new("force"),
            "may not be specified for non-apply patch",
        ));
    }
    refuse_invalid_options("PatchOptions", errors)
}
