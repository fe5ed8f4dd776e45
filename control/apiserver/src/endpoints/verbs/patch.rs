//! patch in its four forms, one of which (apply) also creates. Upstream: apiserver/pkg/endpoints/handlers/patch.go.

mod status;

use super::{check_depth, decode, read, writer, written, yaml_to_json};
use crate::connection::body::Body;
use crate::encoding::version;
use crate::filters::authorization;
use crate::request::context::RequestContext;
use crate::request::freshness;
use crate::request::offload;
use crate::request::options::{Validation, WriteOptions, refuse};
use crate::server::ApiServer;
use crate::write::{Current, Part, Target, Writer};
use bytes::Bytes;
use caravel_api::{ApiError, FieldError, FieldErrors, Path, ResourceType};
use caravel_registry::{Object, aggregation};
use caravel_schema::managed::{self, ApplyError};
use caravel_schema::patch::{PatchError, merge, strategic};
use caravel_schema::strict::Violation;
use http::{Response, header};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::Value;

/// The forms of a patch, by content type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Json,
    Merge,
    Strategic,
    Apply,
}

const FORMS: &[(&str, Form)] = &[
    ("application/json-patch+json", Form::Json),
    ("application/merge-patch+json", Form::Merge),
    ("application/strategic-merge-patch+json", Form::Strategic),
    ("application/apply-patch+yaml", Form::Apply),
];

/// The forms that a kind takes: for what a definition made nobody says how lists merge.
fn forms(resource_type: &ResourceType) -> impl Iterator<Item = &'static (&'static str, Form)> {
    let made = resource_type.made.is_some();
    FORMS
        .iter()
        .filter(move |(_, form)| !made || *form != Form::Strategic)
}

pub(crate) fn form(
    context: &RequestContext,
    resource_type: &ResourceType,
) -> Result<Form, ApiError> {
    let kind = context
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    forms(resource_type)
        .find(|(name, _)| name.eq_ignore_ascii_case(kind))
        .map(|(_, form)| *form)
        .ok_or_else(|| {
            let accepted: Vec<&str> = forms(resource_type).map(|(name, _)| *name).collect();
            ApiError::unsupported_media_type(&accepted)
        })
}

/// A patch as it was sent.
pub(crate) struct Patch {
    pub form: Form,
    bytes: Bytes,
    pub value: Value,
}

impl Patch {
    pub(crate) async fn read(
        context: &RequestContext,
        resource_type: &ResourceType,
        body: Body,
    ) -> Result<Self, ApiError> {
        let form = form(context, resource_type)?;
        let mut bytes = read(body).await?;
        if form == Form::Apply {
            super::reserve_for_aliases(&bytes).await;
            let validation = WriteOptions::parse(&context.query, None, "PatchOptions")?.validation;
            check_keys(&bytes, validation)?
                .iter()
                .for_each(|text| context.annotations.warn(text));
            bytes = yaml_to_json(&bytes, caravel_registry::types(resource_type))?;
        }
        let patch = Self::parse(form, bytes)?;
        // Each `copy` of a JSON Patch can double the object.
        let mut operations = patch.value.as_array().into_iter().flatten();
        if operations.any(|operation| operation["op"] == "copy") {
            offload::reserve(offload::MEDIUM).await;
        }
        Ok(patch)
    }

    pub(crate) fn parse(form: Form, bytes: Bytes) -> Result<Self, ApiError> {
        check_depth(&bytes)?;
        let value = serde_json::from_slice(&bytes)
            .map_err(|error| ApiError::bad_request(format!("error decoding patch: {error}")))?;
        Ok(Self { form, bytes, value })
    }

    /// Whether the result can depend on the object's managedFields.
    fn may_use_managed_fields(&self) -> bool {
        let mut metadata = self.value["metadata"].as_object().into_iter().flatten();
        self.form == Form::Json || metadata.any(|(key, _)| key.ends_with("managedFields"))
    }

    /// Applies one of the three plain forms to a value of this type.
    pub(crate) fn apply(
        &self,
        old: Value,
        ty: caravel_schema::TypeRef<'_>,
    ) -> Result<Value, ApiError> {
        match self.form {
            Form::Json => version::json_patched(&old, &self.bytes).map_err(refused),
            Form::Merge => Ok(merge::apply_owned(old, &self.value)),
            Form::Strategic => strategic::apply_owned(old, self.value.clone(), ty).map_err(refused),
            Form::Apply => Err(ApiError::internal("server-side apply is not a plain patch")),
        }
    }
}

/// Keys that a YAML body sets twice or that change in JSON: an error, or what to warn about.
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

/// Unknown fields in an applied configuration, in the words of Kubernetes' field manager.
fn undeclared(target: &Target, unknown: &[Violation]) -> ApiError {
    let fields = unknown.iter().map(|violation| match violation {
        Violation::Unknown(path) => format!(".{path}: field not declared in schema"),
        Violation::Duplicate(_) => violation.to_string(),
    });
    let Target {
        version,
        namespace,
        name,
        ..
    } = target;
    ApiError::bad_request(format!(
        "failed to create typed patch object ({namespace}/{name}; {}/{}, Kind={}): {}",
        version.group,
        version.version,
        version.kind,
        fields.collect::<Vec<_>>().join(", ")
    ))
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

/// Answers a PATCH of an object or of its status.
pub(crate) async fn patch(
    api: &ApiServer,
    context: &RequestContext,
    target: &Target,
    body: Body,
) -> Result<Response<Body>, ApiError> {
    let mut writer = writer(api, context, "PatchOptions")?;
    let patch = Patch::read(context, &target.resource_type, body).await?;
    check_options(&writer.options, patch.form)?;
    if patch.form == Form::Apply {
        return apply(&writer, context, target, &patch).await;
    }
    let mut warnings = Vec::new();
    let validation = std::mem::take(&mut writer.options.validation);
    let edit = |current: &Current<'_>| {
        warnings.clear();
        if let Some(object) = patch.apply_to_status(target, current, validation) {
            return Ok(object);
        }
        let mut result = patched(target, &patch, current.old, validation);
        // A refusal quotes the object, with its managedFields.
        if result.is_err() && current.old.meta().managed_fields.is_none() {
            let whole = target.resource().decode_stored(current.json);
            result = patched(
                target,
                &patch,
                &*whole.map_err(ApiError::internal)?,
                validation,
            );
        }
        let (object, unknown) = result?;
        warnings = unknown;
        Ok(object)
    };
    let done = if patch.may_use_managed_fields() {
        writer.update_managed(target, Part::at(target), edit).await
    } else {
        writer.update(target, Part::at(target), edit).await
    };
    written(context, target, done?, warnings)
}

/// The patched object, and the warnings about its fields.
fn patched(
    target: &Target,
    patch: &Patch,
    old: &dyn Object,
    validation: Validation,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    let version = &target.version;
    let apply = || {
        patch.apply(
            version::shown(version, old),
            caravel_registry::types(version),
        )
    };
    let value = apply()?;
    let warnings = strict(version, &value, validation)?;
    match version::from_value(version, value) {
        Ok(object) => Ok((object, warnings)),
        // Upstream shows what it decoded last, which is the patch itself here.
        Err(error) if patch.form == Form::Strategic => {
            Err(invalid_text(go(&patch.value), error.to_string()))
        }
        Err(error) => Err(invalid_patch(&apply()?, error.to_string())),
    }
}

fn invalid_patch(value: &Value, why: impl Into<String>) -> ApiError {
    invalid_text(value.to_string(), why)
}

fn invalid_text(text: String, why: impl Into<String>) -> ApiError {
    let errors = FieldErrors(vec![FieldError::invalid(&Path::new("patch"), text, why)]);
    ApiError::invalid_kind("", "", "", &errors)
}

/// A value as Go's `%+v` shows it: `map[data:map[a:5]]`.
fn go(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(go).collect::<Vec<_>>().join(" ")),
        Value::Object(members) => {
            let mut members: Vec<_> = members.iter().collect();
            members.sort_by_key(|(name, _)| *name);
            let members: Vec<_> = members
                .into_iter()
                .map(|(name, value)| format!("{name}:{}", go(value)))
                .collect();
            format!("map[{}]", members.join(" "))
        }
        other => other.to_string(),
    }
}

/// Unknown fields of a patch's result: an error, or what to warn about.
fn strict(
    resource_type: &ResourceType,
    patched: &Value,
    validation: Validation,
) -> Result<Vec<String>, ApiError> {
    if validation == Validation::Ignore {
        return Ok(Vec::new());
    }
    let bytes = serde_json::to_vec(patched).map_err(ApiError::internal)?;
    let unknown = caravel_registry::unknown_fields(resource_type, &bytes);
    if validation == Validation::Strict && !unknown.is_empty() {
        return Err(invalid_patch(
            patched,
            format!("strict decoding error: {}", unknown.join(", ")),
        ));
    }
    Ok(unknown)
}

fn from_patched(resource_type: &ResourceType, patched: Value) -> Result<Box<dyn Object>, ApiError> {
    caravel_registry::resource(resource_type)
        .from_value(patched.clone())
        .map_err(|error| invalid_patch(&patched, error.to_string()))
}

pub(crate) fn check_options(options: &WriteOptions, form: Form) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    if form == Form::Apply {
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
    refuse("PatchOptions", errors)
}

/// Server-side apply: changes the object, or makes it.
async fn apply(
    writer: &Writer<'_>,
    context: &RequestContext,
    target: &Target,
    patch: &Patch,
) -> Result<Response<Body>, ApiError> {
    let resource_type = &target.resource_type;
    check_applied(&patch.value, target)?;
    let unknown = caravel_registry::strict_violations(&target.version, &patch.bytes);
    if writer.options.validation == Validation::Strict && !unknown.is_empty() {
        return Err(undeclared(target, &unknown));
    }
    let unknown: Vec<String> = unknown.iter().map(ToString::to_string).collect();
    // Whoever applies in an older version owns the same fields under today's names.
    let applied = &version::typed(&target.version, patch.value.clone())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let warnings = if writer.options.validation == Validation::Warn {
        unknown
    } else {
        Vec::new()
    };
    for _ in 0..2 {
        let exists = writer.api.store.snapshot().entry(&target.key()).is_some();
        let done = if exists {
            writer
                .update_managed(target, Part::at(target), |current: &Current<'_>| {
                    let mut live = current.old.to_value();
                    if current.old.typed::<APIService>().is_some() {
                        aggregation::yield_fields(&mut live, applied);
                    }
                    let merged = merged(writer, target, Some(&live), applied)?;
                    Ok(crate::write::Edited {
                        object: from_patched(resource_type, merged)?,
                        tracked: true,
                    })
                })
                .await
        } else if target.subresource.is_empty() {
            if let Err(refusal) = authorization::also(writer.api, context, "create") {
                // A replica that lags may only not know the object yet.
                let fresh = freshness::current(&writer.api.store).await?;
                if fresh.entry(&target.key()).is_none() {
                    return Err(refusal);
                }
                continue;
            }
            let merged = merged(writer, target, None, applied)?;
            let json = serde_json::to_vec(&merged).map_err(ApiError::internal)?;
            let mut decoded = || {
                let (mut object, _) = decode(resource_type, &json, Validation::Ignore)?;
                object.meta_mut().name = Some(target.name.clone());
                Ok(object)
            };
            Box::pin(writer.create(target, &mut decoded, false)).await
        } else {
            Err(ApiError::not_found(resource_type, &target.name))
        };
        match done {
            // Somebody created or deleted it in between: once more.
            Err(error) if error.is_already_exists() || (error.is_not_found() && exists) => {}
            done => return written(context, target, done?, warnings),
        }
    }
    Err(ApiError::stale(resource_type, &target.name))
}

pub(crate) fn merged(
    writer: &Writer<'_>,
    target: &Target,
    live: Option<&Value>,
    applied: &Value,
) -> Result<Value, ApiError> {
    let resource_type = &target.resource_type;
    let who = managed::Writer {
        manager: &writer.options.manager,
        api_version: &resource_type.api_version(),
        subresource: target.subresource,
        status_apart: resource_type.subresource("status").is_some(),
        now: caravel_api::time::now(),
    };
    let force = writer.options.force.unwrap_or(false);
    managed::apply(
        live,
        applied,
        caravel_registry::types(resource_type),
        &who,
        force,
    )
    .map_err(|error| match error {
        ApplyError::Conflict { message, causes } => ApiError::apply_conflict(
            message,
            causes.into_iter().map(|cause| (cause.message, cause.field)),
        ),
        ApplyError::Malformed(why) => ApiError::bad_request(why),
    })
}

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
    if applied
        .pointer("/metadata/managedFields")
        .is_some_and(|fields| !fields.is_null())
    {
        return Err(ApiError::bad_request("metadata.managedFields must be nil"));
    }
    Ok(())
}
