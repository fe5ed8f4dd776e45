//! Schemas for older API versions that are served without a Rust type.
//!
//! Each line of `data/older.tsv` names a type, an existing type to copy, and the changes to the
//! copy: `-field` removes a field, `field=type` adds or replaces one, and `field!=type` also makes
//! it required. The copy inherits the patch strategies and list types. A malformed line is skipped;
//! a test checks every line.

use serde_json::{Map, Value, json};

const TABLE: &str = include_str!("data/older.tsv");

/// One line of the table.
pub(crate) struct Older {
    pub name: &'static str,
    /// The type to copy, or `-` to start from an empty object.
    pub base: &'static str,
    changes: &'static str,
}

pub(crate) fn lines() -> impl Iterator<Item = Older> {
    TABLE
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| {
            let mut columns = line.split('\t');
            Some(Older {
                name: columns.next()?,
                base: columns.next()?,
                changes: columns.next().unwrap_or_default(),
            })
        })
}

/// Adds the table's types to those of `k8s-openapi`.
pub(crate) fn extend(definitions: &mut Map<String, Value>) {
    for older in lines() {
        let mut definition = match definitions.get(older.base) {
            Some(base) => base.clone(),
            None => json!({"type": "object", "properties": {}}),
        };
        for change in older.changes.split_whitespace().filter_map(parse_change) {
            apply(change, older.name, &mut definition);
        }
        definitions.insert(older.name.to_owned(), definition);
    }
}

/// One word of a line's last column.
enum Change<'a> {
    Remove {
        field: &'a str,
    },
    Set {
        field: &'a str,
        ty: &'a str,
        is_required: bool,
    },
}

fn parse_change(word: &str) -> Option<Change<'_>> {
    if let Some(field) = word.strip_prefix('-') {
        return Some(Change::Remove { field });
    }
    let (field, ty) = word.split_once('=')?;
    Some(Change::Set {
        field: field.trim_end_matches('!'),
        ty,
        is_required: field.ends_with('!'),
    })
}

fn apply(change: Change<'_>, definition_name: &str, definition: &mut Value) {
    let mut required: Vec<Value> = definition["required"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let Some(properties) = definition["properties"].as_object_mut() else {
        return;
    };
    match change {
        Change::Remove { field } => {
            properties.remove(field);
            required.retain(|name| name != field);
        }
        Change::Set {
            field,
            ty,
            is_required,
        } => {
            let mut property = schema_of(ty, definition_name);
            let description = properties.get(field).and_then(|old| old.get("description"));
            if let Some(description) = description.cloned() {
                property["description"] = description;
            }
            properties.insert(field.to_owned(), property);
            if is_required && !required.iter().any(|name| name == field) {
                required.push(field.into());
            }
        }
    }
    if !required.is_empty() {
        definition["required"] = required.into();
    }
}

/// Converts a type in the table's notation to a JSON schema. `[T]` is a list and `{T}` is a map. A
/// type that starts with `.` is in the same API version as `definition_name`.
fn schema_of(ty: &str, definition_name: &str) -> Value {
    let inside = |ty: &str, open, close| {
        let inner = ty.strip_prefix(open)?.strip_suffix(close)?;
        Some(schema_of(inner, definition_name))
    };
    if let Some(items) = inside(ty, '[', ']') {
        return json!({"type": "array", "items": items});
    }
    if let Some(values) = inside(ty, '{', '}') {
        return json!({"type": "object", "additionalProperties": values});
    }
    let target = match ty {
        "string" | "boolean" => return json!({"type": ty}),
        "integer" => return json!({"type": ty, "format": "int32"}),
        "Quantity" => "io.k8s.apimachinery.pkg.api.resource.Quantity".to_owned(),
        "Time" | "LabelSelector" => format!("io.k8s.apimachinery.pkg.apis.meta.v1.{ty}"),
        relative if relative.starts_with('.') => {
            let version = definition_name
                .rsplit_once('.')
                .map_or("", |(version, _)| version);
            format!("{version}{relative}")
        }
        full => full.to_owned(),
    };
    json!({"$ref": format!("#/$defs/{target}")})
}

#[cfg(test)]
mod tests {
    use crate::{Schema, unknown_fields};

    #[test]
    fn every_line_is_valid_and_refers_to_known_types() {
        let definitions = crate::definitions::read();
        for older in super::lines() {
            assert!(
                older.base == "-" || definitions.contains_key(older.base),
                "{}",
                older.base
            );
            let properties = definitions[older.name]["properties"].as_object().unwrap();
            for (field, property) in properties {
                let property = property.get("items").unwrap_or(property);
                let known = crate::tree::reference(property)
                    .is_none_or(|name| definitions.contains_key(name));
                assert!(known, "{} {field}: {property}", older.name);
            }
            for change in older.changes.split_whitespace() {
                assert!(change.starts_with('-') || change.contains('='), "{change}");
            }
        }
    }

    #[test]
    fn old_fields_are_known_in_their_version_only() {
        let body = br#"{"spec":{"metrics":[{"type":"Object","object":{"metricName":"m","targetValue":1,"metric":{}}}],"behavior":{}}}"#;
        let unknown = |version: &str| {
            let definition = format!("io.k8s.api.autoscaling.{version}.HorizontalPodAutoscaler");
            unknown_fields(body, Schema::get().of(&definition))
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            unknown("v2beta1"),
            [
                r#"unknown field "spec.metrics[0].object.metric""#,
                r#"unknown field "spec.behavior""#
            ]
        );
        assert_eq!(
            unknown("v2beta2"),
            [
                r#"unknown field "spec.metrics[0].object.metricName""#,
                r#"unknown field "spec.metrics[0].object.targetValue""#
            ]
        );
    }
}
