//! Validates the schema of a CRD version. This module checks unsupported features and list and map
//! types, and calls `structure`, `validations` and `defaults` for the rest.
//!
//! Follows `ValidateCustomResourceDefinitionOpenAPISchema` of
//! `pkg/apis/apiextensions/validation/validation.go`.

use std::collections::BTreeMap;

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
    let root_at = at.child("openAPIV3Schema");
    // Only the total size of the patterns is checked here. `structure` reports invalid ones.
    visit_all(schema, &mut |node| {
        if let Some(pattern) = non_empty(&node.pattern) {
            let _ = patterns.add(pattern);
        }
    });
    if let Err(why) = patterns.check_total_size() {
        errors.forbidden(&root_at, why.to_string());
        return;
    }
    if has_status {
        validate_root_for_status(errors, schema, &root_at);
    }
    if schema.nullable == Some(true) {
        errors.forbidden(
            &root_at.child("nullable"),
            "nullable cannot be true at the root",
        );
    }
    match Structural::read(schema) {
        Ok(structural) => {
            validate_structural(errors, schema, &structural, patterns, &root_at);
            validate_tree(errors, schema, &Position::ROOT, &root_at);
        }
        Err(why) => {
            // `validate_tree` usually reports more precisely why the schema cannot be read.
            let count_before = errors.len();
            validate_tree(errors, schema, &Position::ROOT, &root_at);
            if errors.len() == count_before {
                errors.invalid(&root_at, "", why.to_string());
            }
        }
    }
}

/// Checks that the schema is structural. If so, compiles its CEL rules and checks its defaults.
fn validate_structural(
    errors: &mut ErrorList,
    schema: &Schema,
    structural: &Structural,
    patterns: &mut Patterns,
    at: &FieldPath,
) {
    let count_before = errors.len();
    structure::validate(errors, schema, at);
    if errors.len() > count_before {
        return;
    }
    validations::validate(errors, structural, patterns, at);
    let rules_compiled = errors.len() == count_before;
    defaults::validate(errors, structural, rules_compiled, at);
}

fn validate_root_for_status(errors: &mut ErrorList, schema: &Schema, at: &FieldPath) {
    if schema.type_.as_deref().is_some_and(|kind| kind != "object") {
        let detail = r#"only "object" is allowed as the type at the root of the schema if the status subresource is enabled"#;
        return errors.invalid(&at.child("type"), schema.type_.clone(), detail);
    }
    // This copy has only the allowed keywords, so it differs if the schema has any other.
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
struct Position {
    /// The reason why the schema may not have a default, if there is one.
    why_no_default: Option<String>,
    /// Whether the schema is within an object's `apiVersion`, `kind` or `metadata`.
    is_in_meta: bool,
    is_root: bool,
}

impl Position {
    const ROOT: Self = Self {
        why_no_default: None,
        is_in_meta: false,
        is_root: true,
    };

    /// The position of a schema directly below this one.
    fn below(&self) -> Self {
        Self {
            why_no_default: self.why_no_default.clone(),
            is_in_meta: self.is_in_meta,
            is_root: false,
        }
    }

    fn of_additional_properties(&self) -> Self {
        let mut position = self.below();
        if self.is_in_meta {
            let why = "inside additionalProperties applying to object metadata";
            position.why_no_default = Some(why.to_owned());
        }
        position
    }

    /// The position of the property `name` of `parent`, which is the schema at this position.
    fn of_property(&self, parent: &Schema, name: &str) -> Self {
        let mut position = self.below();
        if !matches!(name, "metadata" | "kind" | "apiVersion") {
            return position;
        }
        // These three names are special only in a whole object, at the root or embedded.
        if self.is_root || parent.x_kubernetes_embedded_resource == Some(true) {
            position.is_in_meta = true;
        }
        if self.is_root {
            position.why_no_default = Some(format!("in top-level {name}"));
        }
        position
    }
}

/// Validates the keywords of `schema` and of all schemas below it.
fn validate_tree(errors: &mut ErrorList, schema: &Schema, position: &Position, at: &FieldPath) {
    forbid_unsupported(errors, schema, position, at);
    validate_children(errors, schema, position, at);
    validate_map_type(errors, schema, at);
    validate_list_type(errors, schema, at);
    let rules_at = at.child("x-kubernetes-validations");
    for (index, rule) in schema.x_kubernetes_validations.iter().flatten().enumerate() {
        validate_rule(errors, rule, &rules_at.index(index));
    }
}

fn validate_children(errors: &mut ErrorList, schema: &Schema, position: &Position, at: &FieldPath) {
    if let Some(additional) = &schema.additional_properties {
        let additional_at = at.child("additionalProperties");
        if has_entries(&schema.properties) && *additional != JSONSchemaPropsOrBool::Bool(true) {
            let detail = "additionalProperties and properties are mutual exclusive";
            errors.forbidden(&additional_at, detail);
        }
        if let JSONSchemaPropsOrBool::Schema(values) = additional {
            validate_tree(
                errors,
                values,
                &position.of_additional_properties(),
                &additional_at,
            );
        }
    }
    let properties_at = at.child("properties");
    for (name, property) in schema.properties.iter().flatten() {
        let property_position = position.of_property(schema, name);
        validate_tree(
            errors,
            property,
            &property_position,
            &properties_at.key(name),
        );
    }
    let below = position.below();
    if let Some(not) = &schema.not {
        validate_tree(errors, not, &below, &at.child("not"));
    }
    for (keyword, children) in [
        ("allOf", &schema.all_of),
        ("oneOf", &schema.one_of),
        ("anyOf", &schema.any_of),
    ] {
        for (index, child) in children.iter().flatten().enumerate() {
            validate_tree(errors, child, &below, &at.child(keyword).index(index));
        }
    }
    match &schema.items {
        Some(JSONSchemaPropsOrArray::Schema(item)) => {
            validate_tree(errors, item, &below, &at.child("items"));
        }
        Some(JSONSchemaPropsOrArray::Schemas(items)) => {
            for (index, item) in items.iter().enumerate() {
                validate_tree(errors, item, &below, &at.child("items").index(index));
            }
        }
        None => {}
    }
}

fn has_entries(schemas: &Option<BTreeMap<String, Schema>>) -> bool {
    schemas.as_ref().is_some_and(|schemas| !schemas.is_empty())
}

/// Reports the keywords of this one schema that a CRD may not use, at all or in this position.
fn forbid_unsupported(
    errors: &mut ErrorList,
    schema: &Schema,
    position: &Position,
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
    if schema.default.is_some()
        && let Some(why) = &position.why_no_default
    {
        errors.forbidden(&at.child("default"), format!("must not be set {why}"));
    }
    for (used, name) in [
        (non_empty(&schema.id).is_some(), "id"),
        (schema.additional_items.is_some(), "additionalItems"),
        (has_entries(&schema.pattern_properties), "patternProperties"),
        (has_entries(&schema.definitions), "definitions"),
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
    if position.is_in_meta && schema.x_kubernetes_embedded_resource == Some(true) {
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

/// Returns the schema of a list's items, unless `items` is absent or is an array of schemas.
pub(super) fn items(schema: &Schema) -> Option<&Schema> {
    match &schema.items {
        Some(JSONSchemaPropsOrArray::Schema(items)) => Some(items),
        _ => None,
    }
}

/// Checks that the schema has the type `wanted`, which its use of `keyword` requires.
fn require_type(
    errors: &mut ErrorList,
    schema: &Schema,
    wanted: &str,
    keyword: &str,
    at: &FieldPath,
) {
    let detail = format!("must be {wanted} if {keyword} is specified");
    match non_empty(&schema.type_) {
        Some(actual) if actual == wanted => {}
        Some(actual) => errors.invalid(&at.child("type"), actual, detail),
        None => errors.required(&at.child("type"), detail),
    }
}

fn validate_map_type(errors: &mut ErrorList, schema: &Schema, at: &FieldPath) {
    let Some(map_type) = schema.x_kubernetes_map_type.as_deref() else {
        return;
    };
    require_type(errors, schema, "object", "x-kubernetes-map-type", at);
    if !matches!(map_type, "atomic" | "granular") {
        let map_type_at = at.child("x-kubernetes-map-type");
        errors.not_supported(&map_type_at, map_type, &["atomic", "granular"]);
    }
}

/// Validates `x-kubernetes-list-type`, and the items and keys that each type requires.
fn validate_list_type(errors: &mut ErrorList, schema: &Schema, at: &FieldPath) {
    let list_type = schema.x_kubernetes_list_type.as_deref();
    let list_type_at = at.child("x-kubernetes-list-type");
    let items_at = at.child("items");
    let keys = schema
        .x_kubernetes_list_map_keys
        .as_deref()
        .unwrap_or_default();
    if let Some(list_type) = list_type {
        require_type(errors, schema, "array", "x-kubernetes-list-type", at);
        if !matches!(list_type, "atomic" | "set" | "map") {
            errors.not_supported(&list_type_at, list_type, &["atomic", "set", "map"]);
        }
    }
    if list_type == Some("set")
        && let Some(item) = items(schema)
    {
        validate_set_item(errors, item, &items_at);
    }
    if !keys.is_empty() {
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        match list_type {
            None => errors.required(&list_type_at, detail),
            Some("map") => {}
            Some(other) => errors.invalid(&list_type_at, other, detail),
        }
    }
    if list_type == Some("map") {
        validate_map_list(errors, schema, keys, at);
    }
    let has_nullable_items = items(schema).is_some_and(|item| item.nullable == Some(true));
    if has_nullable_items && let Some(list_type @ ("set" | "map")) = list_type {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {list_type}");
        errors.forbidden(&items_at.child("nullable"), detail);
    }
}

/// The items of a set must be atomic. A list is atomic by default, but an object is not.
fn validate_set_item(errors: &mut ErrorList, item: &Schema, at: &FieldPath) {
    let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
    let list_type = item.x_kubernetes_list_type.as_deref();
    let map_type = item.x_kubernetes_map_type.as_deref();
    match item.type_.as_deref() {
        Some("array") if !matches!(list_type, None | Some("atomic")) => {
            errors.invalid(&at.child("x-kubernetes-list-type"), list_type, detail);
        }
        Some("object") if map_type != Some("atomic") => {
            errors.invalid(&at.child("x-kubernetes-map-type"), map_type, detail);
        }
        _ => {}
    }
}

/// A list of the type `map` has objects as items, and `keys` name their identifying fields.
fn validate_map_list(errors: &mut ErrorList, schema: &Schema, keys: &[String], at: &FieldPath) {
    let keys_at = at.child("x-kubernetes-list-map-keys");
    let items_at = at.child("items");
    if keys.is_empty() {
        let detail = "must not be empty if x-kubernetes-list-type is map";
        errors.required(&keys_at, detail);
    }
    match &schema.items {
        None => {
            let detail = "must have a schema if x-kubernetes-list-type is map";
            errors.required(&items_at, detail);
        }
        Some(JSONSchemaPropsOrArray::Schemas(_)) => {
            let detail = "must only have a single schema if x-kubernetes-list-type is map";
            errors.invalid(&items_at, "", detail);
        }
        Some(JSONSchemaPropsOrArray::Schema(item)) if item.type_.as_deref() != Some("object") => {
            let detail = "must be object if parent array's x-kubernetes-list-type is map";
            errors.invalid(&items_at.child("type"), item.type_.clone(), detail);
        }
        Some(JSONSchemaPropsOrArray::Schema(item)) => {
            validate_map_keys(errors, keys, item, &items_at, &keys_at);
        }
    }
}

/// Checks that each key is unique, and names a scalar field of `item` that always has a value.
fn validate_map_keys(
    errors: &mut ErrorList,
    keys: &[String],
    item: &Schema,
    items_at: &FieldPath,
    keys_at: &FieldPath,
) {
    let properties_at = items_at.child("properties");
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
        let at = properties_at.key(key);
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
fn validate_rule(errors: &mut ErrorList, rule: &ValidationRule, at: &FieldPath) {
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
    if let Some(reason) = rule.reason.as_deref()
        && !REASONS.contains(&reason)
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
    for list in [&schema.all_of, &schema.any_of, &schema.one_of] {
        for child in list.iter().flatten() {
            visit_all(child, visit);
        }
    }
    for map in [
        &schema.properties,
        &schema.pattern_properties,
        &schema.definitions,
    ] {
        for child in map.iter().flat_map(BTreeMap::values) {
            visit_all(child, visit);
        }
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
