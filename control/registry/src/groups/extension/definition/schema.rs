//! Validates the schema of a CRD version. This module checks unsupported features and list and map
//! types, and calls `structure`, `validations` and `defaults` for the rest.
//!
//! Follows `ValidateCustomResourceDefinitionOpenAPISchema` of
//! `pkg/apis/apiextensions/validation/validation.go`.

use caravel_cel::Patterns;
use caravel_schema::Structural;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool, JSONSchemaPropsOrStringArray,
    ValidationRule,
};
use serde_json::json;

use super::{defaults, structure, validations};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};

type Schema = JSONSchemaProps;

const TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];
const REASONS: &[&str] = &[
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];
/// The only keywords that the root of the schema may have if the CRD has the status subresource.
/// Any other keyword would prevent validating the status on its own.
const ALLOWED_ROOT_KEYWORDS: &str = "[Description Type Format Title Maximum ExclusiveMaximum Minimum ExclusiveMinimum MaxLength MinLength Pattern MaxItems MinItems UniqueItems MultipleOf Required Items Properties ExternalDocs Example XPreserveUnknownFields XValidations]";

/// Validates one version's schema. `has_status` says whether the version has the status
/// subresource. `patterns` tracks the compiled size of all regular expressions in the CRD.
pub(super) fn validate(
    errors: &mut ErrorList,
    schema: &Schema,
    has_status: bool,
    patterns: &mut Patterns,
    at: &FieldPath,
) {
    let at = at.child("openAPIV3Schema");
    // Only the total size of the patterns is checked here. `structure` reports invalid ones.
    visit_all(schema, &mut |node| {
        if let Some(pattern) = non_empty(&node.pattern) {
            let _ = patterns.add(pattern);
        }
    });
    if let Err(why) = patterns.fit() {
        return errors.forbidden(&at, why.to_string());
    }
    if has_status {
        validate_root_for_status(errors, schema, &at);
    }
    if schema.nullable == Some(true) {
        errors.forbidden(&at.child("nullable"), "nullable cannot be true at the root");
    }
    let before = errors.len();
    let structural = Structural::read(schema);
    if structural.is_ok() {
        structure::validate(errors, schema, &at);
    }
    if errors.len() == before
        && let Ok(structural) = &structural
    {
        validations::validate(errors, structural, patterns, &at);
        let compiled = errors.len() == before;
        defaults::validate(errors, structural, compiled, &at);
    }
    let context = SchemaContext {
        defaults: Ok(()),
        in_meta: false,
        root: true,
    };
    walk(errors, schema, &context, &at);
    // The checks above usually report why a schema cannot be read. This is the fallback.
    if let Err(why) = structural
        && errors.len() == before
    {
        errors.invalid(&at, "", why.to_string());
    }
}

fn validate_root_for_status(errors: &mut ErrorList, schema: &Schema, at: &FieldPath) {
    if schema.type_.as_deref().is_some_and(|kind| kind != "object") {
        let detail = r#"only "object" is allowed as the type at the root of the schema if the status subresource is enabled"#;
        return errors.invalid(&at.child("type"), schema.type_.clone(), detail);
    }
    let allowed = Schema {
        description: schema.description.clone(),
        type_: schema.type_.clone(),
        format: schema.format.clone(),
        title: schema.title.clone(),
        maximum: schema.maximum,
        exclusive_maximum: schema.exclusive_maximum,
        minimum: schema.minimum,
        exclusive_minimum: schema.exclusive_minimum,
        max_length: schema.max_length,
        min_length: schema.min_length,
        pattern: schema.pattern.clone(),
        max_items: schema.max_items,
        min_items: schema.min_items,
        unique_items: schema.unique_items,
        multiple_of: schema.multiple_of,
        required: schema.required.clone(),
        items: schema.items.clone(),
        properties: schema.properties.clone(),
        external_docs: schema.external_docs.clone(),
        example: schema.example.clone(),
        x_kubernetes_preserve_unknown_fields: schema.x_kubernetes_preserve_unknown_fields,
        x_kubernetes_validations: schema.x_kubernetes_validations.clone(),
        // `nullable: true` is reported separately, and `false` is the default.
        nullable: schema.nullable,
        ..Schema::default()
    };
    if allowed != *schema {
        let detail = format!(
            "only {ALLOWED_ROOT_KEYWORDS} fields are allowed at the root of the schema if the status subresource is enabled"
        );
        errors.invalid(at, "", detail);
    }
}

/// The restrictions that follow from a schema's position within the CRD's root schema.
struct SchemaContext {
    /// `Ok` if the schema may have a default. Otherwise the error holds the reason why it may not.
    defaults: Result<(), String>,
    /// Whether the schema is within an object's `apiVersion`, `kind` or `metadata`.
    in_meta: bool,
    root: bool,
}

/// Validates `schema` and all schemas below it. `position` describes where `schema` itself is.
fn walk(errors: &mut ErrorList, schema: &Schema, position: &SchemaContext, at: &FieldPath) {
    forbid_unsupported(errors, schema, position, at);
    let child_context = |defaults: Result<(), String>, in_meta| SchemaContext {
        defaults,
        in_meta,
        root: false,
    };
    let inherited = || child_context(position.defaults.clone(), position.in_meta);
    if let Some(additional) = &schema.additional_properties {
        let at = at.child("additionalProperties");
        let properties = schema.properties.iter().flatten().next().is_some();
        if properties && *additional != JSONSchemaPropsOrBool::Bool(true) {
            errors.forbidden(
                &at,
                "additionalProperties and properties are mutual exclusive",
            );
        }
        if let JSONSchemaPropsOrBool::Schema(values) = additional {
            let mut context = inherited();
            if context.in_meta {
                context.defaults =
                    Err("inside additionalProperties applying to object metadata".to_owned());
            }
            walk(errors, values, &context, &at);
        }
    }
    for (name, property) in schema.properties.iter().flatten() {
        let mut context = inherited();
        let embedded = schema.x_kubernetes_embedded_resource == Some(true);
        let is_meta = matches!(name.as_str(), "metadata" | "kind" | "apiVersion");
        let is_root_meta = is_meta && position.root;
        context.in_meta |= is_root_meta || (is_meta && embedded);
        if is_root_meta {
            context.defaults = Err(format!("in top-level {name}"));
        }
        let list = at.child("properties");
        walk(errors, property, &context, &list.key(name));
    }
    if let Some(not) = &schema.not {
        walk(errors, not, &inherited(), &at.child("not"));
    }
    for (name, schemas) in [
        ("allOf", &schema.all_of),
        ("oneOf", &schema.one_of),
        ("anyOf", &schema.any_of),
    ] {
        for (index, one) in schemas.iter().flatten().enumerate() {
            walk(errors, one, &inherited(), &at.child(name).index(index));
        }
    }
    match &schema.items {
        Some(JSONSchemaPropsOrArray::Schema(item)) => {
            walk(errors, item, &inherited(), &at.child("items"));
        }
        Some(JSONSchemaPropsOrArray::Schemas(items)) => {
            for (index, item) in items.iter().enumerate() {
                walk(errors, item, &inherited(), &at.child("items").index(index));
            }
        }
        None => {}
    }
    list_and_map_types(errors, schema, at);
    for (index, rule) in schema.x_kubernetes_validations.iter().flatten().enumerate() {
        let list = at.child("x-kubernetes-validations");
        self::rule(errors, rule, &list.index(index));
    }
}

fn forbid_unsupported(
    errors: &mut ErrorList,
    schema: &Schema,
    context: &SchemaContext,
    at: &FieldPath,
) {
    if let Some(kind) = non_empty(&schema.type_) {
        if kind == "null" {
            let detail = "type cannot be set to null, use nullable as an alternative";
            errors.forbidden(&at.child("type"), detail);
        } else if !TYPES.contains(&kind) {
            errors.not_supported(&at.child("type"), kind, TYPES);
        }
    }
    if let (Some(_), Err(why)) = (&schema.default, &context.defaults) {
        errors.forbidden(&at.child("default"), format!("must not be set {why}"));
    }
    let any = |map: &Option<std::collections::BTreeMap<String, Schema>>| {
        map.iter().flatten().next().is_some()
    };
    for (used, name) in [
        (non_empty(&schema.id).is_some(), "id"),
        (schema.additional_items.is_some(), "additionalItems"),
        (any(&schema.pattern_properties), "patternProperties"),
        (any(&schema.definitions), "definitions"),
        (schema.dependencies.is_some(), "dependencies"),
        (schema.ref_path.is_some(), "$ref"),
    ] {
        if used {
            errors.forbidden(&at.child(name), format!("{name} is not supported"));
        }
    }
    if matches!(&schema.items, Some(JSONSchemaPropsOrArray::Schemas(_))) {
        let detail = "items must be a schema object and not an array";
        errors.forbidden(&at.child("items"), detail);
    }
    if context.in_meta && schema.x_kubernetes_embedded_resource == Some(true) {
        let detail = "must not be used inside of resource meta";
        errors.forbidden(&at.child("x-kubernetes-embedded-resource"), detail);
    }
    if schema.unique_items == Some(true) {
        let detail =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.forbidden(&at.child("uniqueItems"), detail);
    }
    if schema.x_kubernetes_preserve_unknown_fields == Some(false) {
        let at = at.child("x-kubernetes-preserve-unknown-fields");
        errors.invalid(&at, false, "must be true or undefined");
    }
}

pub(super) fn items(schema: &Schema) -> Option<&Schema> {
    match &schema.items {
        Some(JSONSchemaPropsOrArray::Schema(items)) => Some(items),
        _ => None,
    }
}

/// Validates `x-kubernetes-list-type`, its map keys, and `x-kubernetes-map-type`.
fn list_and_map_types(errors: &mut ErrorList, schema: &Schema, at: &FieldPath) {
    let kind = non_empty(&schema.type_);
    let type_at = at.child("type");
    let must_be = |wanted: &str, because: &str, errors: &mut ErrorList| {
        let detail = format!("must be {wanted} if {because} is specified");
        match kind {
            Some(kind) if kind == wanted => {}
            Some(kind) => errors.invalid(&type_at, kind, detail),
            None => errors.required(&type_at, detail),
        }
    };
    if let Some(map) = schema.x_kubernetes_map_type.as_deref() {
        must_be("object", "x-kubernetes-map-type", errors);
        if !matches!(map, "atomic" | "granular") {
            let at = at.child("x-kubernetes-map-type");
            errors.not_supported(&at, map, &["atomic", "granular"]);
        }
    }
    let list = schema.x_kubernetes_list_type.as_deref();
    let list_at = at.child("x-kubernetes-list-type");
    let items_at = at.child("items");
    let item = items(schema);
    if let Some(list) = list {
        must_be("array", "x-kubernetes-list-type", errors);
        if !matches!(list, "atomic" | "set" | "map") {
            errors.not_supported(&list_at, list, &["atomic", "set", "map"]);
        }
    }
    if let (Some("set"), Some(item)) = (list, item) {
        let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
        let (lists, maps) = (
            item.x_kubernetes_list_type.as_deref(),
            item.x_kubernetes_map_type.as_deref(),
        );
        match item.type_.as_deref() {
            Some("array") if lists.is_some_and(|list| list != "atomic") => {
                errors.invalid(&items_at.child("x-kubernetes-list-type"), lists, detail);
            }
            Some("object") if maps != Some("atomic") => {
                errors.invalid(&items_at.child("x-kubernetes-map-type"), maps, detail);
            }
            _ => {}
        }
    }
    let keys = schema.x_kubernetes_list_map_keys.as_deref();
    let keys = keys.unwrap_or_default();
    if !keys.is_empty() {
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        match list {
            None => errors.required(&list_at, detail),
            Some("map") => {}
            Some(other) => errors.invalid(&list_at, other, detail),
        }
    }
    if list == Some("map") {
        let keys_at = at.child("x-kubernetes-list-map-keys");
        if keys.is_empty() {
            let detail = "must not be empty if x-kubernetes-list-type is map";
            errors.required(&keys_at, detail);
        }
        match item {
            None if schema.items.is_none() => {
                let detail = "must have a schema if x-kubernetes-list-type is map";
                errors.required(&items_at, detail);
            }
            None => {
                let detail = "must only have a single schema if x-kubernetes-list-type is map";
                errors.invalid(&items_at, "", detail);
            }
            Some(item) if item.type_.as_deref() != Some("object") => {
                let detail = "must be object if parent array's x-kubernetes-list-type is map";
                errors.invalid(&items_at.child("type"), item.type_.clone(), detail);
            }
            Some(item) => validate_map_keys(errors, keys, item, &items_at, &keys_at),
        }
    }
    if let (Some(list @ ("set" | "map")), Some(item)) = (list, item)
        && item.nullable == Some(true)
    {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {list}");
        errors.forbidden(&items_at.child("nullable"), detail);
    }
}

fn validate_map_keys(
    errors: &mut ErrorList,
    keys: &[String],
    item: &Schema,
    items_at: &FieldPath,
    keys_at: &FieldPath,
) {
    let list = items_at.child("properties");
    for (index, key) in keys.iter().enumerate() {
        if keys[..index].contains(key) {
            errors.invalid(keys_at, json!(keys), "must not contain duplicate entries");
        }
        let properties = item.properties.as_ref();
        let Some(property) = properties.and_then(|properties| properties.get(key)) else {
            let detail = "entries must all be names of item properties";
            errors.invalid(keys_at, json!(keys), detail);
            continue;
        };
        let at = list.key(key);
        if matches!(property.type_.as_deref(), Some("array" | "object")) {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.invalid(&at.child("type"), item.type_.clone(), detail);
        }
        if !item.required.iter().flatten().any(|name| name == key) && property.default.is_none() {
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(&at.child("default"), detail);
        }
        if property.nullable == Some(true) {
            let detail = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.forbidden(&at.child("nullable"), detail);
        }
    }
}

/// Validates a CEL rule's message, reason and field path. `validations` compiles the expression.
fn rule(errors: &mut ErrorList, rule: &ValidationRule, at: &FieldPath) {
    let has_line_break = |text: &str| text.contains(['\n', '\r']);
    let message = rule.message.as_deref().unwrap_or_default();
    let message_at = at.child("message");
    if rule.rule.trim().is_empty() {
        errors.required(&at.child("rule"), "rule is not specified");
    } else if !message.is_empty() && message.trim().is_empty() {
        errors.invalid(&message_at, message, "must be non-empty if specified");
    } else if has_line_break(message.trim()) {
        errors.invalid(&message_at, message, "must not contain line breaks");
    } else if has_line_break(rule.rule.trim()) && message.is_empty() {
        let detail = "message must be specified if rule contains line breaks";
        errors.required(&message_at, detail);
    }
    if non_empty(&rule.message_expression).is_some_and(|text| text.trim().is_empty()) {
        let detail = "messageExpression must be non-empty if specified";
        errors.required(&at.child("messageExpression"), detail);
    }
    if let Some(reason) = rule
        .reason
        .as_deref()
        .filter(|reason| !REASONS.contains(reason))
    {
        errors.not_supported(&at.child("reason"), reason, REASONS);
    }
    if let Some(path) = non_empty(&rule.field_path) {
        let at = at.child("fieldPath");
        if path.trim().is_empty() {
            errors.invalid(&at, path, "must be non-empty if specified");
        }
        if has_line_break(path) {
            errors.invalid(&at, path, "must not contain line breaks");
        }
    }
}

/// Visits a schema and everything below it.
pub(super) fn visit_all(schema: &Schema, visit: &mut impl FnMut(&Schema)) {
    visit(schema);
    let combined = [&schema.all_of, &schema.any_of, &schema.one_of];
    let combined = combined.into_iter().flatten().flatten();
    let maps = [
        &schema.properties,
        &schema.pattern_properties,
        &schema.definitions,
    ];
    let mapped = maps.into_iter().flatten().flat_map(|map| map.values());
    for below in combined.chain(mapped) {
        visit_all(below, visit);
    }
    match &schema.items {
        Some(JSONSchemaPropsOrArray::Schema(items)) => visit_all(items, visit),
        Some(JSONSchemaPropsOrArray::Schemas(items)) => {
            items.iter().for_each(|item| visit_all(item, visit));
        }
        None => {}
    }
    for additional in [&schema.additional_properties, &schema.additional_items] {
        if let Some(JSONSchemaPropsOrBool::Schema(values)) = additional {
            visit_all(values, visit);
        }
    }
    for dependency in schema.dependencies.iter().flat_map(|all| all.values()) {
        if let JSONSchemaPropsOrStringArray::Schema(schema) = dependency {
            visit_all(schema, visit);
        }
    }
    if let Some(not) = &schema.not {
        visit_all(not, visit);
    }
}
