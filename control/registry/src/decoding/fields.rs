//! Looks up the field types of a resource, in the built-in schema or in the resource's CRD.
//! `custom::rules` returns the compiled CRD, or `None` for a built-in kind.

use caravel_api::{Path, ResourceType};
use caravel_schema::strict::Violation;
use caravel_schema::tree::{Scalar, Schema, Shape, TypeRef};
use caravel_yaml::Step;
use serde_json::Value;

use crate::groups::extension::custom::{self, Replicas};

/// Returns the types of a kind's fields, which managedFields and patches need.
pub fn types(resource_type: &ResourceType) -> TypeRef<'_> {
    match custom::rules(resource_type) {
        Some(rules) => rules.types(),
        None => Schema::get().of(&resource_type.definition),
    }
}

/// Whether `ty` has a string at this path of a YAML document.
pub fn is_string(ty: TypeRef<'_>, path: &[Step<'_>]) -> bool {
    let found = path.iter().try_fold(ty, |ty, step| match step {
        Step::Key(key) => ty.child(key),
        Step::Item => Some(ty.item()),
    });
    let shape = found.map(TypeRef::shape);
    matches!(shape, Some(Shape::Scalar(Scalar::String | Scalar::Bytes)))
}

/// Returns the messages of strict decoding, such as `unknown field "spec.foo"` or `duplicate field
/// "spec.replicas"`.
pub fn unknown_fields(resource_type: &ResourceType, json: &[u8]) -> Vec<String> {
    let violations = strict_violations(resource_type, json);
    violations.iter().map(ToString::to_string).collect()
}

/// Like [`unknown_fields`], but returns the violations instead of their messages.
pub fn strict_violations(resource_type: &ResourceType, json: &[u8]) -> Vec<Violation> {
    match custom::rules(resource_type) {
        Some(rules) => rules.unknown(json),
        None => caravel_schema::unknown_fields(json, types(resource_type)),
    }
}

/// Returns the field paths of a custom resource's `scale` subresource, if it has one.
pub fn replicas(resource_type: &ResourceType) -> Option<&Replicas> {
    custom::rules(resource_type)?.replicas()
}

/// Returns the path of a null that a custom resource's schema does not allow, among the fields that
/// a write to `subresource` can change.
pub fn invalid_null(
    resource_type: &ResourceType,
    subresource: &str,
    object: &Value,
) -> Option<Path> {
    let kept = custom::rules(resource_type)?.without_invalid_nulls(object);
    let has_status = resource_type.subresource("status").is_some();
    let is_written = |name: &str| match name {
        "metadata" => false,
        "status" => !has_status || subresource == "status",
        _ => subresource != "status",
    };
    let mut members = object
        .as_object()?
        .iter()
        .filter(|(name, _)| is_written(name));
    members.find_map(|(name, value)| first_dropped(value, kept.get(name), Path::new(name.as_str())))
}

/// The path of the first member of `sent` that `kept` lacks.
fn first_dropped(sent: &Value, kept: Option<&Value>, path: Path) -> Option<Path> {
    let Some(kept) = kept else {
        return Some(path);
    };
    match sent {
        _ if sent == kept => None,
        Value::Object(members) => members.iter().find_map(|(name, value)| {
            first_dropped(value, kept.get(name), path.child(name.as_str()))
        }),
        Value::Array(items) => (items.iter().enumerate())
            .find_map(|(index, item)| first_dropped(item, kept.get(index), path.index(index))),
        _ => None,
    }
}
