//! Checks that a CRD's schema is structural: every field has a type, which is declared outside of
//! `allOf`, `anyOf`, `oneOf` and `not`. A schema within one of those four keywords is called
//! *nested* here.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema` (`validation.go`, `complete.go`).

use caravel_api::FieldErrors;
use caravel_schema::structural::Pattern;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    JSONSchemaProps, JSONSchemaPropsOrBool,
};

use super::schema::items;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};

type Schema = JSONSchemaProps;

/// The part of an object that a schema describes: the whole object, the items of a list, or a field of an object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// Reports why a schema is not structural. The errors are sorted by their text.
pub(super) fn validate(error_list: &mut ErrorList, schema: &Schema, at: &FieldPath) {
    let mut unsorted = ErrorList::new();
    invariants(&mut unsorted, schema, Level::Root, at);
    check_declared(&mut unsorted, schema, Some(schema), at, at);
    let FieldErrors(mut errors) = unsorted.into_errors();
    errors.sort_by_key(ToString::to_string);
    errors.into_iter().for_each(|error| error_list.push(error));
}

/// Checks a schema that is not nested, and recursively its items and properties. Follows upstream's
/// `validateStructuralInvariants`.
fn invariants(errors: &mut ErrorList, schema: &Schema, level: Level, at: &FieldPath) {
    let kind = non_empty(&schema.type_);
    let embedded = schema.x_kubernetes_embedded_resource == Some(true);
    let preserve = schema.x_kubernetes_preserve_unknown_fields == Some(true);
    let int_or_string = schema.x_kubernetes_int_or_string == Some(true);
    let properties = schema.properties.as_ref();
    let (type_at, list) = (at.child("type"), at.child("properties"));
    match items(schema) {
        Some(item) => invariants(errors, item, Level::Item, &at.child("items")),
        None if kind == Some("array") => errors.required(&at.child("items"), "must be specified"),
        None => {}
    }
    for (name, property) in properties.into_iter().flatten() {
        invariants(errors, property, Level::Field, &list.key(name));
    }
    if let Some(additional) = &schema.additional_properties {
        let at = at.child("additionalProperties");
        if level == Level::Root {
            errors.forbidden(&at, "must not be used at the root");
        }
        if let JSONSchemaPropsOrBool::Schema(values) = additional {
            invariants(errors, values, Level::Field, &at);
        }
        if embedded {
            let detail = "must not be used if x-kubernetes-embedded-resource is set";
            errors.forbidden(&at, detail);
        }
    }
    for (set, name) in [
        (preserve, "x-kubernetes-preserve-unknown-fields"),
        (embedded, "x-kubernetes-embedded-resource"),
    ] {
        if int_or_string && set {
            let detail = "must be false if x-kubernetes-int-or-string is true";
            errors.invalid(&at.child(name), true, detail);
        }
    }
    let first = schema.all_of.iter().flatten().next();
    let skip = Skip {
        any_of: is_int_or_string_form(schema),
        first_all_of: first.is_some_and(is_int_or_string_form),
    };
    values(errors, schema, skip, level, at);
    match kind {
        None if embedded => {
            let detail = "must be object if x-kubernetes-embedded-resource is true";
            errors.required(&type_at, detail);
        }
        Some(kind) if embedded && kind != "object" => {
            let detail = "must be object if x-kubernetes-embedded-resource is true";
            errors.invalid(&type_at, kind, detail);
        }
        None if !int_or_string && !preserve => errors.required(
            &type_at,
            match level {
                Level::Root => "must not be empty at the root",
                Level::Item => "must not be empty for specified array items",
                Level::Field => "must not be empty for specified object fields",
            },
        ),
        Some(kind) if level == Level::Root && kind != "object" => {
            errors.invalid(&type_at, kind, "must be object at the root");
        }
        _ => {}
    }
    let is_resource = level == Level::Root || embedded;
    let property = |name: &str| properties.and_then(|properties| properties.get(name));
    for name in ["kind", "apiVersion"] {
        let kind = property(name).map(|property| non_empty(&property.type_).unwrap_or_default());
        if let Some(kind) = kind.filter(|kind| is_resource && *kind != "string") {
            errors.invalid(&list.key(name).child("type"), kind, "must be string");
        }
    }
    if let Some(metadata) = property("metadata") {
        let at = list.key("metadata");
        let kind = non_empty(&metadata.type_).unwrap_or_default();
        if is_resource && kind != "object" {
            errors.invalid(&at.child("type"), kind, "must be object");
        }
        if level == Level::Root && !only_names(metadata) {
            let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
            errors.forbidden(&at, detail);
        }
    }
    if embedded && !preserve && properties.is_none_or(|properties| properties.is_empty()) {
        let detail = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.required(&list, detail);
    }
}

/// Whether the schema of `metadata` restricts only `name` and `generateName`. A CRD may not
/// restrict any other metadata.
fn only_names(metadata: &Schema) -> bool {
    let named = metadata
        .properties
        .iter()
        .flatten()
        .all(|(name, _)| matches!(name.as_str(), "name" | "generateName"));
    let bare = Schema {
        type_: metadata.type_.clone(),
        properties: metadata.properties.clone(),
        default: metadata.default.clone(),
        ..Schema::default()
    };
    named && bare == *metadata
}

/// Whether the schema has `anyOf: [{type: integer}, {type: string}]`, the only nested form that may
/// declare types.
fn is_int_or_string_form(schema: &Schema) -> bool {
    let only = |schema: &Schema, kind: &str| {
        let plain = Schema {
            type_: Some(kind.to_owned()),
            ..Schema::default()
        };
        *schema == plain
    };
    match schema.any_of.as_deref() {
        Some([first, second]) => only(first, "integer") && only(second, "string"),
        _ => false,
    }
}

/// Says which `anyOf` lists are not validated, because they are the int-or-string form
/// `anyOf: [{type: integer}, {type: string}]`. That form may appear in the schema's own `anyOf`, or
/// in the `anyOf` of its first `allOf` entry.
#[derive(Clone, Copy, Default)]
struct Skip {
    any_of: bool,
    first_all_of: bool,
}

/// Validates the keywords that constrain a value: the nested schemas, and `pattern`.
fn values(errors: &mut ErrorList, schema: &Schema, skip: Skip, level: Level, at: &FieldPath) {
    if !skip.any_of {
        for (index, one) in schema.any_of.iter().flatten().enumerate() {
            nested(
                errors,
                one,
                Skip::default(),
                level,
                &at.child("anyOf").index(index),
            );
        }
    }
    for (index, one) in schema.all_of.iter().flatten().enumerate() {
        let skip = Skip {
            any_of: skip.first_all_of && index == 0,
            first_all_of: false,
        };
        nested(errors, one, skip, level, &at.child("allOf").index(index));
    }
    for (index, one) in schema.one_of.iter().flatten().enumerate() {
        nested(
            errors,
            one,
            Skip::default(),
            level,
            &at.child("oneOf").index(index),
        );
    }
    if let Some(not) = &schema.not {
        nested(errors, not, Skip::default(), level, &at.child("not"));
    }
    if let Some(pattern) = non_empty(&schema.pattern)
        && let Err(why) = Pattern::check(pattern)
    {
        let detail = format!("must be a valid regular expression, but isn't: {why}");
        errors.invalid(&at.child("pattern"), pattern, detail);
    }
}

/// Validates a schema within `allOf`, `anyOf`, `oneOf` or `not`. It may constrain values, but may
/// not declare types, defaults or extensions.
fn nested(errors: &mut ErrorList, schema: &Schema, skip: Skip, level: Level, at: &FieldPath) {
    values(errors, schema, skip, level, at);
    if let Some(item) = items(schema) {
        nested(errors, item, Skip::default(), level, &at.child("items"));
    }
    let list = at.child("properties");
    for (name, property) in schema.properties.iter().flatten() {
        nested(
            errors,
            property,
            Skip::default(),
            Level::Field,
            &list.key(name),
        );
        if name == "metadata" {
            let detail = "must not be specified in a nested context";
            errors.forbidden(&list.key(name), detail);
        }
    }
    forbid_declarations(errors, schema, at);
}

/// Reports each keyword that a schema within `allOf`, `anyOf`, `oneOf` or `not` may not use.
fn forbid_declarations(errors: &mut ErrorList, schema: &Schema, at: &FieldPath) {
    for (used, name, detail) in [
        (
            non_empty(&schema.type_).is_some(),
            "type",
            "must be empty to be structural",
        ),
        (
            schema
                .additional_properties
                .as_ref()
                .is_some_and(|additional| *additional != JSONSchemaPropsOrBool::Bool(false)),
            "additionalProperties",
            "must be undefined to be structural",
        ),
        (
            schema
                .default
                .as_ref()
                .is_some_and(|default| !default.0.is_null()),
            "default",
            "must be undefined to be structural",
        ),
        (
            non_empty(&schema.title).is_some(),
            "title",
            "must be empty to be structural",
        ),
        (
            non_empty(&schema.description).is_some(),
            "description",
            "must be empty to be structural",
        ),
        (
            schema.nullable == Some(true),
            "nullable",
            "must be false to be structural",
        ),
        (
            schema.x_kubernetes_preserve_unknown_fields == Some(true),
            "x-kubernetes-preserve-unknown-fields",
            "must be false to be structural",
        ),
        (
            schema.x_kubernetes_embedded_resource == Some(true),
            "x-kubernetes-embedded-resource",
            "must be false to be structural",
        ),
        (
            schema.x_kubernetes_int_or_string == Some(true),
            "x-kubernetes-int-or-string",
            "must be false to be structural",
        ),
        (
            schema
                .x_kubernetes_list_map_keys
                .iter()
                .flatten()
                .next()
                .is_some(),
            "x-kubernetes-list-map-keys",
            "must be empty to be structural",
        ),
        (
            schema.x_kubernetes_list_type.is_some(),
            "x-kubernetes-list-type",
            "must be undefined to be structural",
        ),
        (
            schema.x_kubernetes_map_type.is_some(),
            "x-kubernetes-map-type",
            "must be undefined to be structural",
        ),
        (
            schema
                .x_kubernetes_validations
                .iter()
                .flatten()
                .next()
                .is_some(),
            "x-kubernetes-validations",
            "must be empty to be structural",
        ),
    ] {
        if used {
            errors.forbidden(&at.child(name), detail);
        }
    }
}

/// Checks that `schema` declares every field that the nested schemas of `constraints` mention. `at`
/// is the path of `schema`, and `mentioned_at` is the path of `constraints`.
fn check_declared(
    errors: &mut ErrorList,
    constraints: &Schema,
    schema: Option<&Schema>,
    at: &FieldPath,
    mentioned_at: &FieldPath,
) {
    let Some(schema) = schema else {
        return report_undeclared(errors, at, mentioned_at);
    };
    if let Some(not) = &constraints.not {
        check_declared_in_nested(errors, not, Some(schema), at, &mentioned_at.child("not"));
    }
    for (name, list) in [
        ("allOf", &constraints.all_of),
        ("anyOf", &constraints.any_of),
        ("oneOf", &constraints.one_of),
    ] {
        for (index, one) in list.iter().flatten().enumerate() {
            let mentioned_at = mentioned_at.child(name);
            check_declared_in_nested(errors, one, Some(schema), at, &mentioned_at.index(index));
        }
    }
}

/// Like [`check_declared`], but `constraints` is itself a nested schema, so `schema` must also
/// declare its `items` and `properties`.
fn check_declared_in_nested(
    errors: &mut ErrorList,
    constraints: &Schema,
    schema: Option<&Schema>,
    at: &FieldPath,
    mentioned_at: &FieldPath,
) {
    let Some(schema) = schema else {
        return report_undeclared(errors, at, mentioned_at);
    };
    check_declared(errors, constraints, Some(schema), at, mentioned_at);
    if let Some(item) = items(constraints) {
        let (at, mentioned_at) = (at.child("items"), mentioned_at.child("items"));
        check_declared_in_nested(errors, item, items(schema), &at, &mentioned_at);
    }
    let (list, mentioned_at) = (at.child("properties"), mentioned_at.child("properties"));
    for (name, property) in constraints.properties.iter().flatten() {
        let known = schema.properties.as_ref();
        let known = known.and_then(|properties| properties.get(name));
        check_declared_in_nested(
            errors,
            property,
            known,
            &list.key(name),
            &mentioned_at.key(name),
        );
    }
}

fn report_undeclared(errors: &mut ErrorList, at: &FieldPath, mentioned_at: &FieldPath) {
    let detail = format!("because it is defined in {}", mentioned_at.path());
    errors.required(at, detail);
}
