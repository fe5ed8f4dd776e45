//! Looks up the field types of a resource, in the built-in schema or in the resource's CRD.
//! `custom::rules` returns the compiled CRD, or `None` for a built-in kind.

use caravel_api::ResourceType;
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

/// Whether a custom resource has nulls that its schema does not allow.
pub fn drops_nulls(resource_type: &ResourceType, object: &Value) -> bool {
    custom::rules(resource_type).is_some_and(|rules| rules.drops_nulls(object))
}
