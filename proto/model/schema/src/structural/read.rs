//! Converts a CRD's JSON schema to a [`Structural`] tree.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    JSON, JSONSchemaProps, JSONSchemaPropsOrArray, JSONSchemaPropsOrBool,
};
use serde_json::Value;

use super::{Additional, Limits, List, Pattern, Rule, Structural, Type};

/// A JSON schema feature that CRDs may not use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    #[error("OpenAPIV3Schema '{0}' is not supported")]
    Part(&'static str),
    #[error("OpenAPIV3Schema 'items' must be a schema, but is an array")]
    ItemsArray,
    #[error("internal error: 'x-kubernetes-preserve-unknown-fields' must be true or undefined")]
    PreserveFalse,
}

impl Structural {
    /// Converts a schema and its descendants.
    pub fn read(schema: &JSONSchemaProps) -> Result<Structural, Unsupported> {
        reject_unsupported(schema)?;
        let properties = schema.properties.iter().flatten();
        let properties = properties
            .map(|(name, property)| Ok((name.as_str().into(), Structural::read(property)?)));
        let items = match &schema.items {
            None => None,
            Some(JSONSchemaPropsOrArray::Schema(items)) => Some(Box::new(Structural::read(items)?)),
            Some(JSONSchemaPropsOrArray::Schemas(_)) => return Err(Unsupported::ItemsArray),
        };
        let additional = match &schema.additional_properties {
            None => None,
            Some(JSONSchemaPropsOrBool::Bool(allowed)) => Some(Additional::Any(*allowed)),
            Some(JSONSchemaPropsOrBool::Schema(values)) => {
                Some(Additional::Of(Box::new(Structural::read(values)?)))
            }
        };
        let mut node = Structural {
            kind: Type::read(schema.type_.as_deref()),
            nullable: schema.nullable == Some(true),
            int_or_string: schema.x_kubernetes_int_or_string == Some(true),
            embedded: schema.x_kubernetes_embedded_resource == Some(true),
            preserve: schema.x_kubernetes_preserve_unknown_fields == Some(true),
            atomic: schema.x_kubernetes_map_type.as_deref() == Some("atomic"),
            list: match schema.x_kubernetes_list_type.as_deref() {
                Some("set") => List::Set,
                Some("map") => {
                    let keys = schema.x_kubernetes_list_map_keys.iter().flatten();
                    List::Map(
                        keys.map(|key| key.as_str().into())
                            .collect::<Vec<_>>()
                            .into(),
                    )
                }
                _ => List::Atomic,
            },
            default: json(schema.default.as_ref()),
            items,
            properties: properties.collect::<Result<_, _>>()?,
            additional,
            limits: limits(schema)?.map(Box::new),
            rules: schema
                .x_kubernetes_validations
                .iter()
                .flatten()
                .cloned()
                .map(Rule::new)
                .collect(),
            has_rules: false,
        };
        // Record whether this node or a descendant has CEL validation rules. `element()` is the
        // schema of a map's values or a list's items.
        let mut children = node
            .properties
            .values()
            .chain(node.element())
            .chain(node.items.as_deref());
        node.has_rules = !node.rules.is_empty() || children.any(|child| child.has_rules);
        Ok(node)
    }
}

impl Type {
    fn read(text: Option<&str>) -> Type {
        match text {
            Some("object") => Type::Object,
            Some("array") => Type::Array,
            Some("string") => Type::String,
            Some("integer") => Type::Integer,
            Some("number") => Type::Number,
            Some("boolean") => Type::Boolean,
            _ => Type::Any,
        }
    }

    /// Returns the value of the schema's `type`, which is empty for `Any`.
    pub fn name(self) -> &'static str {
        match self {
            Type::Any => "",
            Type::Object => "object",
            Type::Array => "array",
            Type::String => "string",
            Type::Integer => "integer",
            Type::Number => "number",
            Type::Boolean => "boolean",
        }
    }
}

/// Treats a null value as absent, as upstream does.
fn json(value: Option<&JSON>) -> Option<Value> {
    value
        .map(|value| value.0.clone())
        .filter(|value| !value.is_null())
}

fn reject_unsupported(schema: &JSONSchemaProps) -> Result<(), Unsupported> {
    let text = |text: &Option<String>| text.as_deref().is_some_and(|text| !text.is_empty());
    let parts = [
        (text(&schema.id), "id"),
        (text(&schema.schema), "schema"),
        (text(&schema.ref_path), "$ref"),
        (
            schema.pattern_properties.iter().flatten().next().is_some(),
            "patternProperties",
        ),
        (
            schema.dependencies.iter().flatten().next().is_some(),
            "dependencies",
        ),
        (schema.additional_items.is_some(), "additionalItems"),
        (
            schema.definitions.iter().flatten().next().is_some(),
            "definitions",
        ),
    ];
    if let Some((_, part)) = parts.into_iter().find(|(used, _)| *used) {
        return Err(Unsupported::Part(part));
    }
    if schema.x_kubernetes_preserve_unknown_fields == Some(false) {
        return Err(Unsupported::PreserveFalse);
    }
    Ok(())
}

/// Collects the schema's constraints on values. Returns `None` if it has none.
fn limits(schema: &JSONSchemaProps) -> Result<Option<Limits>, Unsupported> {
    let read_all =
        |schemas: &Option<Vec<JSONSchemaProps>>| -> Result<Vec<Structural>, Unsupported> {
            schemas.iter().flatten().map(Structural::read).collect()
        };
    let all_of = read_all(&schema.all_of)?;
    let any_of = read_all(&schema.any_of)?;
    let one_of = read_all(&schema.one_of)?;
    let not = schema.not.as_deref().map(Structural::read).transpose()?;
    let format = schema.format.clone().unwrap_or_default();
    let pattern = schema
        .pattern
        .as_ref()
        .filter(|pattern| !pattern.is_empty());
    let sizes = [
        schema.max_length,
        schema.min_length,
        schema.max_items,
        schema.min_items,
        schema.max_properties,
        schema.min_properties,
    ];
    let bounds = [schema.maximum, schema.minimum, schema.multiple_of];
    let is_unconstrained = format.is_empty()
        && pattern.is_none()
        && sizes.iter().all(Option::is_none)
        && bounds.iter().all(Option::is_none)
        && schema.enum_.iter().flatten().next().is_none()
        && schema.required.iter().flatten().next().is_none()
        && (all_of.is_empty() && any_of.is_empty() && one_of.is_empty() && not.is_none());
    if is_unconstrained {
        return Ok(None);
    }
    Ok(Some(Limits {
        format,
        maximum: schema.maximum,
        exclusive_maximum: schema.exclusive_maximum == Some(true),
        minimum: schema.minimum,
        exclusive_minimum: schema.exclusive_minimum == Some(true),
        multiple_of: schema.multiple_of,
        max_length: schema.max_length,
        min_length: schema.min_length,
        pattern: pattern.map(|pattern| Pattern::new(pattern)),
        max_items: schema.max_items,
        min_items: schema.min_items,
        max_properties: schema.max_properties,
        min_properties: schema.min_properties,
        required: schema
            .required
            .iter()
            .flatten()
            .map(|name| name.as_str().into())
            .collect(),
        enum_values: schema
            .enum_
            .iter()
            .flatten()
            .map(|value| value.0.clone())
            .collect(),
        all_of,
        any_of,
        one_of,
        not,
    }))
}
