//! Converts the schemas of built-in types to OpenAPI v3 (`components.schemas`) or v2
//! (`definitions`).
//!
//! The output has what clients rely on: references by full name, `x-kubernetes-group-version-kind`,
//! patch strategies, and list and map types. Upstream: `kube-openapi/pkg/builder3`,
//! `pkg/schemaconv`.
//!
//! In either version, a *definition* is a named schema, such as `io.k8s.api.apps.v1.Deployment`.

use std::collections::BTreeSet;

use caravel_api::definition::schema_name;
use caravel_api::kinds::ResourceType;
use serde_json::{Map, Value, json};

use crate::facts::{Fact, Facts};
use crate::tree::reference;

/// The OpenAPI version to generate.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Dialect {
    V2,
    V3,
}

impl Dialect {
    pub(super) fn reference(self, definition: &str) -> Value {
        match self {
            Dialect::V2 => json!({"$ref": format!("#/definitions/{definition}")}),
            Dialect::V3 => json!({"$ref": format!("#/components/schemas/{definition}")}),
        }
    }
}

pub(super) const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";
const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";
const INT_OR_STRING: &str = "io.k8s.apimachinery.pkg.util.intstr.IntOrString";

/// The JSON schemas and the field metadata from which documents are generated.
pub(super) struct BuiltInSchemas {
    /// The JSON schemas, by the definition's name.
    raw: Map<String, Value>,
    /// The patch strategies, list types and map types of fields.
    facts: Facts,
}

impl BuiltInSchemas {
    pub(super) fn read() -> BuiltInSchemas {
        BuiltInSchemas {
            raw: crate::definitions::read(),
            facts: Facts::read(),
        }
    }

    pub(super) fn has_schema(&self, definition: &str) -> bool {
        self.raw.contains_key(definition)
    }

    /// Returns the definitions of `resource_types`, those named in `others`, and every definition
    /// that they refer to.
    pub(super) fn definitions(
        &self,
        resource_types: &[&ResourceType],
        others: &[String],
        dialect: Dialect,
    ) -> Map<String, Value> {
        let mut wanted: Vec<String> = others.to_vec();
        for name in [
            "APIResourceList",
            "DeleteOptions",
            "ListMeta",
            "Patch",
            "Status",
        ] {
            wanted.push(format!("{META}{name}"));
        }
        wanted.extend(
            resource_types
                .iter()
                .map(|resource_type| resource_type.definition.to_string()),
        );
        let mut definitions = Map::new();
        let mut seen = BTreeSet::new();
        while let Some(name) = wanted.pop() {
            let Some(raw) = self.raw.get(&name) else {
                continue;
            };
            if seen.insert(name.clone()) {
                collect_references(raw, &mut wanted);
                definitions.insert(name.clone(), self.definition(&name, raw, dialect));
            }
        }
        for resource_type in resource_types {
            if let Some(definition) = definitions.get_mut(resource_type.definition.as_str()) {
                definition["x-kubernetes-group-version-kind"] = json!([gvk(
                    &resource_type.group,
                    &resource_type.version,
                    &resource_type.kind
                )]);
            }
            if resource_type.has_verb("list") {
                definitions.insert(list_definition(resource_type), list(resource_type, dialect));
            }
        }
        for name in ["DeleteOptions", "Status"] {
            if let Some(definition) = definitions.get_mut(&format!("{META}{name}")) {
                definition["x-kubernetes-group-version-kind"] = json!([gvk("", "v1", name)]);
            }
        }
        definitions
    }

    fn definition(&self, name: &str, raw: &Value, dialect: Dialect) -> Value {
        let mut definition = raw.clone();
        let Some(object) = definition.as_object_mut() else {
            return definition;
        };
        // Unions of types are not published, except for the two that are added below.
        object.remove("anyOf");
        object.remove("oneOf");
        match (name, dialect) {
            (QUANTITY, Dialect::V3) => {
                object.insert(
                    "oneOf".into(),
                    json!([{"type": "string"}, {"type": "number"}]),
                );
            }
            (INT_OR_STRING, Dialect::V3) => {
                object.insert("format".into(), "int-or-string".into());
                object.insert(
                    "oneOf".into(),
                    json!([{"type": "integer"}, {"type": "string"}]),
                );
            }
            (QUANTITY | INT_OR_STRING, Dialect::V2) => {
                object.insert("type".into(), "string".into());
                if name == INT_OR_STRING {
                    object.insert("format".into(), "int-or-string".into());
                }
            }
            // These types hold any JSON value, such as a `default` in a CRD. If they were published
            // as objects, kubectl would reject `default: red`.
            _ if name.ends_with(".v1.JSON") || name.contains(".JSONSchemaPropsOr") => {
                object.remove("type");
            }
            _ => {}
        }
        object.remove("x-kubernetes-int-or-string");
        if let Some(Value::Array(required)) = object.get_mut("required") {
            required.retain(|field| !is_optional(name, field));
            if required.is_empty() {
                object.remove("required");
            }
        }
        if let Some(properties) = object.get_mut("properties").and_then(Value::as_object_mut) {
            for (field, property) in properties.iter_mut() {
                *property = in_dialect(property, dialect);
                annotate(property, &self.facts.of(name, field));
            }
        }
        // The field name "." stands for the type itself.
        if self.facts.of(name, ".").map_type == "atomic" {
            object.insert("x-kubernetes-map-type".into(), "atomic".into());
        }
        definition
    }
}

/// Whether a field is optional in Kubernetes although `k8s-openapi` marks it as required. That
/// crate does so to spare its users an `Option`.
fn is_optional(definition: &str, field: &Value) -> bool {
    match definition.strip_prefix("io.k8s.api.core.v1.") {
        Some("Event") => false,
        Some(
            "ConfigMapEnvSource"
            | "ConfigMapKeySelector"
            | "ConfigMapProjection"
            | "ConfigMapVolumeSource"
            | "LocalObjectReference"
            | "SecretEnvSource"
            | "SecretKeySelector"
            | "SecretProjection",
        ) => field == "name",
        _ => field == "metadata",
    }
}

/// Returns a property with its references in the dialect's form.
fn in_dialect(property: &Value, dialect: Dialect) -> Value {
    let mut property = property.clone();
    let target = reference(&property).map(str::to_owned);
    let Some(object) = property.as_object_mut() else {
        return property;
    };
    if let Some(target) = target {
        object.remove("allOf");
        object.remove("$ref");
        match dialect {
            Dialect::V2 => {
                object.insert("$ref".into(), dialect.reference(&target)["$ref"].clone());
            }
            // Clients ignore the siblings of `$ref`, so upstream wraps it in `allOf` to keep the
            // description.
            Dialect::V3 => {
                object.insert("allOf".into(), json!([dialect.reference(&target)]));
            }
        }
    }
    for part in ["items", "additionalProperties"] {
        if let Some(inner) = object.get(part).filter(|inner| inner.is_object()) {
            let inner = in_dialect(inner, dialect);
            object.insert(part.into(), inner);
        }
    }
    property
}

fn annotate(property: &mut Value, fact: &Fact) {
    let Some(property) = property.as_object_mut() else {
        return;
    };
    let mut set = |name: &str, value: &str| {
        if !value.is_empty() {
            property.insert(name.into(), value.into());
        }
    };
    set("x-kubernetes-patch-strategy", fact.patch_strategy);
    set("x-kubernetes-patch-merge-key", fact.patch_merge_key);
    set("x-kubernetes-list-type", fact.list_type);
    set("x-kubernetes-map-type", fact.map_type);
    set("default", fact.default);
    if !fact.list_map_keys.is_empty() {
        let keys: Vec<&str> = fact.list_map_keys.split(',').collect();
        property.insert("x-kubernetes-list-map-keys".into(), json!(keys));
    }
}

/// Collects the names of the definitions that a schema refers to.
fn collect_references(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(object) => {
            if let Some(target) = object.get("$ref").and_then(Value::as_str) {
                found.extend(target.rsplit('/').next().map(str::to_owned));
            }
            object
                .values()
                .for_each(|value| collect_references(value, found));
        }
        Value::Array(items) => items
            .iter()
            .for_each(|value| collect_references(value, found)),
        _ => {}
    }
}

/// The name of the schema of a kind's lists.
pub(super) fn list_definition(resource_type: &ResourceType) -> String {
    match &resource_type.custom {
        Some(_) => schema_name(
            &resource_type.group,
            &resource_type.version,
            &resource_type.list_kind(),
        ),
        None => format!("{}List", resource_type.definition),
    }
}

pub(super) fn list(resource_type: &ResourceType, dialect: Dialect) -> Value {
    let string = |description: &str| json!({"type": "string", "description": description});
    let item = match dialect {
        Dialect::V2 => dialect.reference(&resource_type.definition),
        Dialect::V3 => {
            json!({"allOf": [dialect.reference(&resource_type.definition)], "default": {}})
        }
    };
    let metadata = in_dialect(
        &json!({"$ref": format!("{META}ListMeta"), "description": "Standard list metadata."}),
        dialect,
    );
    json!({
        "description": format!("{} is a list of {} objects.", resource_type.list_kind(), resource_type.kind),
        "type": "object",
        "properties": {
            "apiVersion": string("APIVersion defines the versioned schema of this representation of an object."),
            "kind": string("Kind is a string value representing the REST resource this object represents."),
            "metadata": metadata,
            "items": {"type": "array", "items": item, "description": "Items is the list of objects."},
        },
        "required": ["items"],
        "x-kubernetes-group-version-kind": [gvk(&resource_type.group, &resource_type.version, &resource_type.list_kind())],
    })
}

pub(super) fn gvk(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "kind": kind, "version": version})
}

/// Returns upstream's schema name for a built-in kind, such as `io.k8s.api.apps.v1.Deployment`.
pub(super) fn definition_of(group: &str, version: &str, kind: &str) -> String {
    let module = if group.is_empty() {
        "core"
    } else {
        group.split('.').next().unwrap_or(group)
    };
    format!("io.k8s.api.{module}.{version}.{kind}")
}
