//! Generates the single OpenAPI v2 document, by converting the v3 paths of all group versions.

use caravel_api::kinds::{KINDS, ResourceType};
use serde_json::{Map, Value, json};

use super::definitions::{BuiltInSchemas, Dialect};
use super::{custom, paths};

pub(super) fn document(source: &BuiltInSchemas) -> Value {
    let resource_types: Vec<&ResourceType> = KINDS.to_vec();
    let groups = super::group_versions();
    let has_schema = |definition: &str| source.has_schema(definition);
    let subresource_definitions = super::subresource_definitions(&resource_types);
    json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": super::VERSION},
        "paths": paths(&groups, &has_schema),
        "definitions": source.definitions(&resource_types, &subresource_definitions, Dialect::V2),
    })
}

/// Returns the paths and definitions that custom resources add to the document. Each item of
/// `groups` is a group, a version, and their resource types.
pub(super) fn addition(groups: &[(&str, &str, Vec<&ResourceType>)]) -> Value {
    let resource_types = groups
        .iter()
        .flat_map(|(_, _, resource_types)| resource_types);
    let definitions: Map<String, Value> = resource_types
        .flat_map(|resource_type| custom::definitions(resource_type, Dialect::V2))
        .collect();
    let common_schemas = custom::common_schemas(Dialect::V2);
    let has_schema =
        |name: &str| definitions.contains_key(name) || common_schemas.contains_key(name);
    json!({"paths": paths(groups, &has_schema), "definitions": definitions})
}

/// The v2 paths of these group versions. `has_schema` says whether the document defines a schema
/// name.
fn paths(
    groups: &[(&str, &str, Vec<&ResourceType>)],
    has_schema: &dyn Fn(&str) -> bool,
) -> Map<String, Value> {
    let items = groups.iter().flat_map(|(group, version, resource_types)| {
        paths::paths(group, version, resource_types, has_schema)
    });
    items.map(|(path, item)| (path, path_item(item))).collect()
}

/// Converts a v3 path item to v2.
fn path_item(item: Value) -> Value {
    let Value::Object(parts) = item else {
        return item;
    };
    Value::Object(
        parts
            .into_iter()
            .map(|(name, part)| {
                let part = if name == "parameters" {
                    parameters(part)
                } else {
                    operation(part)
                };
                (name, part)
            })
            .collect(),
    )
}

/// Converts a v3 operation to v2, in which the request body is a parameter.
fn operation(mut operation: Value) -> Value {
    let Some(object) = operation.as_object_mut() else {
        return operation;
    };
    let mut list = match parameters(object.remove("parameters").unwrap_or_else(|| json!([]))) {
        Value::Array(list) => list,
        _ => Vec::new(),
    };
    object.insert(
        "produces".into(),
        json!(["application/json", "application/yaml"]),
    );
    object.insert("consumes".into(), json!(["*/*"]));
    if let Some(body) = object.remove("requestBody") {
        let content = body["content"].as_object().cloned().unwrap_or_default();
        object.insert("consumes".into(), content.keys().cloned().collect());
        let schema = content
            .values()
            .next()
            .map_or_else(|| json!({}), |content| to_v2_schema(&content["schema"]));
        list.push(
            json!({"name": "body", "in": "body", "required": body["required"], "schema": schema}),
        );
    }
    if !list.is_empty() {
        object.insert("parameters".into(), Value::Array(list));
    }
    if let Some(responses) = object.get_mut("responses").and_then(Value::as_object_mut) {
        for response in responses.values_mut() {
            let mut plain = json!({"description": response["description"]});
            if let Some(content) = response["content"]
                .as_object()
                .and_then(|content| content.values().next())
            {
                plain["schema"] = to_v2_schema(&content["schema"]);
            }
            *response = plain;
        }
    }
    operation
}

/// Converts a v3 reference to v2. Any other schema is returned unchanged.
fn to_v2_schema(schema: &Value) -> Value {
    match schema["$ref"]
        .as_str()
        .and_then(|target| target.rsplit('/').next())
    {
        Some(definition) => Dialect::V2.reference(definition),
        None => schema.clone(),
    }
}

/// Converts v3 parameters to v2, which has the fields of `schema` directly in the parameter.
fn parameters(list: Value) -> Value {
    let Value::Array(list) = list else {
        return list;
    };
    list.into_iter()
        .map(|mut parameter| {
            if let Some(object) = parameter.as_object_mut()
                && let Some(Value::Object(schema)) = object.remove("schema")
            {
                object.extend(schema);
            }
            parameter
        })
        .collect()
}
