//! The field types of a resource, from the built-in schema or from its CRD.

use caravel_api::ResourceType;
use caravel_schema::tree::{Scalar, Schema, Shape, TypeRef};
use caravel_yaml::Step;

use crate::extension::custom::{self, Replicas};

/// The types of a kind's fields, for ownership and patches.
pub fn types(row: &ResourceType) -> TypeRef<'_> {
    match custom::rules(row) {
        Some(rules) => rules.types(),
        None => Schema::get().of(&row.definition),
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

/// What a strict decoder would refuse in a body: `unknown field "spec.foo"`, `duplicate field "spec.replicas"`.
pub fn unknown_fields(row: &ResourceType, json: &[u8]) -> Vec<String> {
    match custom::rules(row) {
        Some(rules) => rules.unknown(json),
        None => caravel_schema::unknown_fields(json, types(row)),
    }
}

/// Where a custom resource that can be scaled keeps its replicas.
pub fn replicas(row: &ResourceType) -> Option<&Replicas> {
    custom::rules(row)?.replicas()
}
