//! Validates the `apiVersion`, `kind` and `metadata` of embedded objects
//! (`x-kubernetes-embedded-resource`).
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/objectmeta/validation.go`.

use caravel_api::{FieldError, Path, names};
use caravel_schema::Structural;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::meta::{self, NameRule};

pub(super) fn validate(
    schema: &Structural,
    value: &Value,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    match value {
        Value::Object(members) => {
            if schema.embedded {
                validate_object(value, path, errors);
            }
            for (key, value) in members {
                if let Some(property) = schema.properties.get(key.as_str()) {
                    validate(property, value, &path.child(key), errors);
                } else if let Some(child_schema) = schema.child(key) {
                    // This schema comes from `additionalProperties`.
                    validate(child_schema, value, &path.key(key), errors);
                }
            }
        }
        Value::Array(items) => {
            if let Some(child_schema) = &schema.items {
                for (index, item) in items.iter().enumerate() {
                    validate(child_schema, item, &path.index(index), errors);
                }
            }
        }
        _ => {}
    }
}

fn validate_object(value: &Value, path: &Path, errors: &mut Vec<FieldError>) {
    for name in ["apiVersion", "kind"] {
        let path = path.child(name);
        match &value[name] {
            Value::Null => errors.push(FieldError::required(&path, "")),
            Value::String(text) if text.is_empty() => {
                errors.push(FieldError::invalid(&path, "", "must not be empty"));
            }
            Value::String(text) if name == "apiVersion" && text.matches('/').count() > 1 => {
                let detail = format!("unexpected GroupVersion string: {text}");
                errors.push(FieldError::invalid(&path, text.as_str(), detail));
            }
            Value::String(text) if name == "kind" => {
                let problems = names::dns_1035_label(&text.to_lowercase());
                if !problems.is_empty() {
                    let detail = format!(
                        "may have mixed case, but should otherwise match: {}",
                        problems.join(",")
                    );
                    errors.push(FieldError::invalid(&path, text.as_str(), detail));
                }
            }
            Value::String(_) => {}
            other => errors.push(FieldError::invalid(
                &path,
                other.clone(),
                "must be a string",
            )),
        }
    }
    let Some(given) = value.get("metadata") else {
        return;
    };
    let path = path.child("metadata");
    match caravel_codec::from_value::<ObjectMeta>(&crate::decoding::lenient::metadata(
        given.clone(),
    )) {
        Err(why) => errors.push(FieldError::invalid(&path, given.clone(), why.to_string())),
        Ok(mut metadata) => {
            // An embedded object needs no name, but the validation of metadata requires one.
            metadata.name.get_or_insert_with(|| "fakename".to_owned());
            let namespaced = metadata.namespace.is_some();
            for mut error in meta::validate(&metadata, NameRule::PathSegment, namespaced).0 {
                let rest = error.path.strip_prefix("metadata").unwrap_or_default();
                error.path = format!("{path}{rest}");
                errors.push(error);
            }
        }
    }
}
