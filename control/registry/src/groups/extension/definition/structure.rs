//! Checks that a CRD's schema is structural: every field has a type, which is declared outside of
//! `allOf`, `anyOf`, `oneOf` and `not`. A schema within one of those four keywords is called
//! *nested* here, and any other schema is *outer*.
//!
//! [`validate`] walks the schema twice:
//!
//! 1. [`check_outer`] checks that each outer schema has a suitable type. It passes the nested
//!    schemas, through [`check_constraints`], to [`check_nested`], which forbids declarations.
//! 2. [`check_declared`] checks that each field that the root's nested schemas mention is also
//!    declared by an outer schema.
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
    check_outer(&mut unsorted, schema, Level::Root, at);
    // The root is passed twice: it holds the nested schemas, and it must declare their fields.
    check_declared(&mut unsorted, schema, schema, at, at);
    let FieldErrors(mut errors) = unsorted.into_errors();
    errors.sort_by_key(ToString::to_string);
    errors.into_iter().for_each(|error| error_list.push(error));
}

/// Checks an outer schema, and recursively its items and properties. Follows upstream's
/// `validateStructuralInvariants`.
fn check_outer(errors: &mut ErrorList, schema: &Schema, level: Level, at: &FieldPath) {
    let declared_type = non_empty(&schema.type_);
    let embedded = schema.x_kubernetes_embedded_resource == Some(true);
    let preserve = schema.x_kubernetes_preserve_unknown_fields == Some(true);
    let int_or_string = schema.x_kubernetes_int_or_string == Some(true);
    let properties = schema.properties.as_ref();
    let properties_at = at.child("properties");
    // Check the outer schemas below this one.
    match items(schema) {
        Some(item) => check_outer(errors, item, Level::Item, &at.child("items")),
        None if declared_type == Some("array") => {
            errors.required(&at.child("items"), "must be specified")
        }
        None => {}
    }
    for (name, property) in properties.into_iter().flatten() {
        check_outer(errors, property, Level::Field, &properties_at.key(name));
    }
    if let Some(additional) = &schema.additional_properties {
        let at = at.child("additionalProperties");
        if level == Level::Root {
            errors.forbidden(&at, "must not be used at the root");
        }
        if let JSONSchemaPropsOrBool::Schema(map_value) = additional {
            check_outer(errors, map_value, Level::Field, &at);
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
    // Check the nested schemas.
    let first_all_of = schema.all_of.iter().flatten().next();
    let skip = Skip {
        any_of: is_int_or_string_form(schema),
        first_all_of: first_all_of.is_some_and(is_int_or_string_form),
    };
    check_constraints(errors, schema, skip, at);
    check_type(errors, schema, level, at);
    check_resource_fields(errors, schema, level, at);
    if embedded && !preserve && properties.is_none_or(|properties| properties.is_empty()) {
        let detail = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.required(&properties_at, detail);
    }
}

/// Checks an outer schema's own type. Only int-or-string and preserve-unknown-fields may omit it.
fn check_type(errors: &mut ErrorList, schema: &Schema, level: Level, at: &FieldPath) {
    let embedded = schema.x_kubernetes_embedded_resource == Some(true);
    let preserve = schema.x_kubernetes_preserve_unknown_fields == Some(true);
    let int_or_string = schema.x_kubernetes_int_or_string == Some(true);
    let type_at = at.child("type");
    match non_empty(&schema.type_) {
        None if embedded => {
            let detail = "must be object if x-kubernetes-embedded-resource is true";
            errors.required(&type_at, detail);
        }
        Some(declared_type) if embedded && declared_type != "object" => {
            let detail = "must be object if x-kubernetes-embedded-resource is true";
            errors.invalid(&type_at, declared_type, detail);
        }
        None if !int_or_string && !preserve => errors.required(
            &type_at,
            match level {
                Level::Root => "must not be empty at the root",
                Level::Item => "must not be empty for specified array items",
                Level::Field => "must not be empty for specified object fields",
            },
        ),
        Some(declared_type) if level == Level::Root && declared_type != "object" => {
            errors.invalid(&type_at, declared_type, "must be object at the root");
        }
        _ => {}
    }
}

/// Checks `kind`, `apiVersion` and `metadata`, whose types are fixed in a whole Kubernetes object,
/// at the root or embedded.
fn check_resource_fields(errors: &mut ErrorList, schema: &Schema, level: Level, at: &FieldPath) {
    let embedded = schema.x_kubernetes_embedded_resource == Some(true);
    if level != Level::Root && !embedded {
        return;
    }
    let Some(properties) = &schema.properties else {
        return;
    };
    let properties_at = at.child("properties");
    for name in ["kind", "apiVersion"] {
        let Some(property) = properties.get(name) else {
            continue;
        };
        let declared_type = non_empty(&property.type_).unwrap_or_default();
        if declared_type != "string" {
            errors.invalid(
                &properties_at.key(name).child("type"),
                declared_type,
                "must be string",
            );
        }
    }
    if let Some(metadata) = properties.get("metadata") {
        let at = properties_at.key("metadata");
        let declared_type = non_empty(&metadata.type_).unwrap_or_default();
        if declared_type != "object" {
            errors.invalid(&at.child("type"), declared_type, "must be object");
        }
        if level == Level::Root && !restricts_only_names(metadata) {
            let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
            errors.forbidden(&at, detail);
        }
    }
}

/// Whether the schema of `metadata` restricts only `name` and `generateName`. A CRD may not
/// restrict any other metadata.
fn restricts_only_names(metadata: &Schema) -> bool {
    let named = metadata
        .properties
        .iter()
        .flatten()
        .all(|(name, _)| matches!(name.as_str(), "name" | "generateName"));
    // Copy only the permitted keywords. If the copy equals the original, no other keyword is set.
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
#[derive(Clone, Copy)]
struct Skip {
    /// Skip the schema's own `anyOf`.
    any_of: bool,
    /// Skip the `anyOf` within the schema's first `allOf` entry.
    first_all_of: bool,
}

impl Skip {
    const NOTHING: Skip = Skip {
        any_of: false,
        first_all_of: false,
    };
}

/// Validates the keywords that constrain a value: the nested schemas, and `pattern`.
fn check_constraints(errors: &mut ErrorList, schema: &Schema, skip: Skip, at: &FieldPath) {
    if !skip.any_of {
        for (index, one) in schema.any_of.iter().flatten().enumerate() {
            check_nested(errors, one, Skip::NOTHING, &at.child("anyOf").index(index));
        }
    }
    for (index, one) in schema.all_of.iter().flatten().enumerate() {
        // Every `allOf` entry is checked. `first_all_of` exempts only the `anyOf` within entry 0.
        let skip = Skip {
            any_of: skip.first_all_of && index == 0,
            first_all_of: false,
        };
        check_nested(errors, one, skip, &at.child("allOf").index(index));
    }
    for (index, one) in schema.one_of.iter().flatten().enumerate() {
        check_nested(errors, one, Skip::NOTHING, &at.child("oneOf").index(index));
    }
    if let Some(not) = &schema.not {
        check_nested(errors, not, Skip::NOTHING, &at.child("not"));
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
fn check_nested(errors: &mut ErrorList, schema: &Schema, skip: Skip, at: &FieldPath) {
    check_constraints(errors, schema, skip, at);
    if let Some(item) = items(schema) {
        check_nested(errors, item, Skip::NOTHING, &at.child("items"));
    }
    let properties_at = at.child("properties");
    for (name, property) in schema.properties.iter().flatten() {
        check_nested(errors, property, Skip::NOTHING, &properties_at.key(name));
        if name == "metadata" {
            let detail = "must not be specified in a nested context";
            errors.forbidden(&properties_at.key(name), detail);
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

/// Checks that `outer` declares every field that the nested schemas of `constraints` mention.
/// `outer` is not nested, and describes the same value as `constraints`. An error names both paths:
///
/// ```text
/// schema:          {type: object, anyOf: [{properties: {a: {minimum: 1}}}]}
/// outer_at:        properties[a]             (where the declaration is missing)
/// constraints_at:  anyOf[0].properties[a]    (where the field is mentioned)
/// ```
fn check_declared(
    errors: &mut ErrorList,
    constraints: &Schema,
    outer: &Schema,
    outer_at: &FieldPath,
    constraints_at: &FieldPath,
) {
    if let Some(not) = &constraints.not {
        check_declared_in_nested(
            errors,
            not,
            Some(outer),
            outer_at,
            &constraints_at.child("not"),
        );
    }
    for (name, list) in [
        ("allOf", &constraints.all_of),
        ("anyOf", &constraints.any_of),
        ("oneOf", &constraints.one_of),
    ] {
        for (index, one) in list.iter().flatten().enumerate() {
            let list_at = constraints_at.child(name);
            check_declared_in_nested(errors, one, Some(outer), outer_at, &list_at.index(index));
        }
    }
}

/// Like [`check_declared`], but descends into the `items` and `properties` of a nested schema and
/// of `outer` side by side. `outer` is `None` if the value that `nested` mentions is not declared.
fn check_declared_in_nested(
    errors: &mut ErrorList,
    nested: &Schema,
    outer: Option<&Schema>,
    outer_at: &FieldPath,
    nested_at: &FieldPath,
) {
    let Some(outer) = outer else {
        let detail = format!("because it is defined in {}", nested_at.path());
        return errors.required(outer_at, detail);
    };
    check_declared(errors, nested, outer, outer_at, nested_at);
    if let Some(item) = items(nested) {
        let (outer_at, nested_at) = (outer_at.child("items"), nested_at.child("items"));
        check_declared_in_nested(errors, item, items(outer), &outer_at, &nested_at);
    }
    let (outer_at, nested_at) = (outer_at.child("properties"), nested_at.child("properties"));
    for (name, property) in nested.properties.iter().flatten() {
        let declared = outer.properties.as_ref();
        let declared = declared.and_then(|properties| properties.get(name));
        check_declared_in_nested(
            errors,
            property,
            declared,
            &outer_at.key(name),
            &nested_at.key(name),
        );
    }
}
