//! Converts the schemas of CRDs to OpenAPI v2 or v3. A `Dialect` is one of these two versions.
//!
//! Upstream: `apiextensions-apiserver/pkg/controller/openapi` (`builder`, `v2`),
//! `pkg/apiserver/schema/unfold.go`.

use std::sync::OnceLock;

use caravel_api::definition::CustomResourceInfo;
use caravel_api::kinds::ResourceType;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::definitions::{
    BuiltInSchemas, Dialect, META, definition_of, gvk, list, list_definition,
};

/// Returns the built-in schemas that the documents of custom resources refer to.
pub(super) fn common_schemas(dialect: Dialect) -> &'static Map<String, Value> {
    static V2: OnceLock<Map<String, Value>> = OnceLock::new();
    static V3: OnceLock<Map<String, Value>> = OnceLock::new();
    let cache = match dialect {
        Dialect::V2 => &V2,
        Dialect::V3 => &V3,
    };
    cache.get_or_init(|| {
        let others = [
            format!("{META}ObjectMeta"),
            definition_of("autoscaling", "v1", "Scale"),
        ];
        BuiltInSchemas::read().definitions(&[], &others, dialect)
    })
}

/// The schemas of a kind and of its list, by their names.
pub(super) fn definitions(resource_type: &ResourceType, dialect: Dialect) -> [(String, Value); 2] {
    let mut kind = kind_schema(resource_type, dialect);
    let mut list = list(resource_type, dialect);
    kind["x-kubernetes-group-version-kind"] = json!([gvk(
        &resource_type.group,
        &resource_type.version,
        &resource_type.kind
    )]);
    let fields = resource_type.custom.as_ref().map(|custom| custom.version());
    let fields = fields.and_then(|version| version.selectable_fields.as_ref());
    if let Some(fields) = fields.filter(|fields| !fields.is_empty()) {
        let fields = fields
            .iter()
            .map(|field| json!({"fieldPath": field.json_path.trim_start_matches('.')}));
        let fields: Value = fields.collect();
        kind["x-kubernetes-selectable-fields"] = fields.clone();
        list["x-kubernetes-selectable-fields"] = fields;
    }
    [
        (resource_type.definition.to_string(), kind),
        (list_definition(resource_type), list),
    ]
}

/// The schema of one object of the kind.
fn kind_schema(resource_type: &ResourceType, dialect: Dialect) -> Value {
    let schema = resource_type
        .custom
        .as_ref()
        .and_then(|custom| stored(custom));
    let any_object = || json!({"type": "object"});
    let Some(Value::Object(mut schema)) = schema else {
        return any_object();
    };
    let preserves_unknown = resource_type
        .custom
        .as_ref()
        .is_some_and(|custom| custom.definition.spec.preserve_unknown_fields == Some(true));
    // A v2 client rejects fields that are missing from a schema's `properties`. A kind that
    // preserves unknown fields is therefore published without `properties`.
    if dialect == Dialect::V2 && (preserves_unknown || is_true(&schema, PRESERVE)) {
        return any_object();
    }
    convert(&mut schema, dialect);
    add_meta_properties(&mut schema, dialect);
    Value::Object(schema)
}

/// Reads the version's schema from the stored CRD, with its descriptions.
fn stored(custom: &CustomResourceInfo) -> Option<Value> {
    #[derive(Deserialize)]
    struct Stored {
        spec: Spec,
    }
    #[derive(Deserialize)]
    struct Spec {
        versions: Vec<Version>,
    }
    #[derive(Deserialize)]
    struct Version {
        schema: Option<Schema>,
    }
    #[derive(Deserialize)]
    struct Schema {
        #[serde(rename = "openAPIV3Schema")]
        schema: Option<Value>,
    }
    let stored: Stored = serde_json::from_slice(&custom.source.json).ok()?;
    let version = stored.spec.versions.into_iter().nth(custom.version)?;
    version.schema?.schema
}

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";

fn is_true(node: &Map<String, Value>, name: &str) -> bool {
    node.get(name) == Some(&Value::Bool(true))
}

/// Converts a schema and its descendants to the dialect.
fn convert(schema: &mut Map<String, Value>, dialect: Dialect) {
    match dialect {
        Dialect::V2 => simplify(schema),
        Dialect::V3 => unfold_int_or_string(schema),
    }
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        for property in properties.values_mut().filter_map(Value::as_object_mut) {
            convert(property, dialect);
        }
    }
    for part in ["items", "additionalProperties"] {
        if let Some(Value::Object(child)) = schema.get_mut(part) {
            convert(child, dialect);
        }
    }
    let preserves_unknown = dialect == Dialect::V2 && is_true(schema, PRESERVE);
    if is_true(schema, "x-kubernetes-embedded-resource") && !preserves_unknown {
        add_meta_properties(schema, dialect);
        let required = schema.entry("required").or_insert_with(|| json!([]));
        if let Value::Array(required) = required {
            for name in ["kind", "apiVersion"] {
                if !required.iter().any(|known| known == name) {
                    required.push(name.into());
                }
            }
        }
    }
}

/// Adds the `anyOf` that expresses `x-kubernetes-int-or-string` in plain OpenAPI, unless the schema
/// already has that `anyOf`.
fn unfold_int_or_string(schema: &mut Map<String, Value>) {
    if !is_true(schema, "x-kubernetes-int-or-string") {
        return;
    }
    let int_or_string = json!([{"type": "integer"}, {"type": "string"}]);
    let has_any_of = |node: &Map<String, Value>| node.get("anyOf") == Some(&int_or_string);
    let first = schema.get("allOf").and_then(|all| all.get(0)?.as_object());
    if has_any_of(schema) || first.is_some_and(has_any_of) {
        return;
    }
    if !schema.contains_key("anyOf") {
        schema.insert("anyOf".to_owned(), int_or_string);
        return;
    }
    let all = schema.entry("allOf").or_insert_with(|| json!([]));
    if let Value::Array(all) = all {
        all.insert(0, json!({"anyOf": int_or_string}));
    }
}

/// Removes what v2 cannot express: `allOf`, `anyOf`, `oneOf`, `not` and `nullable`. A schema that
/// is nullable or preserves unknown fields also loses its `items` and `properties`, because clients
/// would otherwise reject valid values.
fn simplify(schema: &mut Map<String, Value>) {
    for combinator in ["allOf", "anyOf", "oneOf", "not"] {
        schema.remove(combinator);
    }
    let nullable = |node: &Value| node.get("nullable") == Some(&Value::Bool(true));
    let empty = Map::new();
    let properties = schema.get("properties").and_then(Value::as_object);
    let properties = properties.unwrap_or(&empty);
    let may_be_null: Vec<String> = properties
        .iter()
        .filter(|(_, property)| nullable(property))
        .map(|(name, _)| name.clone())
        .collect();
    // v2 clients treat null as a missing value, so a nullable property must not be required.
    if let Some(Value::Array(required)) = schema.get_mut("required") {
        required.retain(|name| may_be_null.iter().all(|other| name != other));
    }
    if schema.get("additionalProperties").is_some_and(nullable) {
        schema.remove("required");
    }
    let preserves_unknown = is_true(schema, PRESERVE);
    if is_true(schema, "nullable") {
        schema.remove("type");
    }
    if is_true(schema, "nullable") || preserves_unknown {
        schema.remove("items");
        schema.remove("properties");
    }
    schema.remove("nullable");
    let json_type = schema.get("type").and_then(Value::as_str);
    if (json_type == Some("array") && !schema.contains_key("items"))
        || (json_type == Some("object") && preserves_unknown)
    {
        schema.remove("type");
    }
}

/// Adds the properties `apiVersion`, `kind` and `metadata`.
fn add_meta_properties(schema: &mut Map<String, Value>, dialect: Dialect) {
    // The schemas of `apiVersion` and `kind` are the same in every kind, so copy those of `Status`.
    let status = &common_schemas(dialect)[&format!("{META}Status")]["properties"];
    let mut meta = json!({"description": "Standard object's metadata. More info: https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md#metadata"});
    let reference = dialect.reference(&format!("{META}ObjectMeta"));
    match dialect {
        Dialect::V2 => meta["$ref"] = reference["$ref"].clone(),
        Dialect::V3 => meta["allOf"] = json!([reference]),
    }
    let properties = schema.entry("properties").or_insert_with(|| json!({}));
    if let Value::Object(properties) = properties {
        for name in ["apiVersion", "kind"] {
            properties.insert(name.to_owned(), status[name].clone());
        }
        properties.insert("metadata".to_owned(), meta);
    }
}
