//! Decodes, prunes and defaults custom resources.
//! A [`Custom`] is a decoded custom resource: its metadata, and its other top-level fields as JSON
//! (`members`).
//!
//! Follows `unstructuredSchemaCoercer` of
//! `apiextensions-apiserver/pkg/apiserver/customresource_handler.go`.

use caravel_schema::Structural;
use caravel_schema::structural::MAX_DEFAULTED;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Map, Value, json};

use super::Custom;
use crate::decoding::decode::DecodeError;

/// The kind and API version that an object is decoded as.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Identity {
    pub kind: String,
    pub version: String,
    pub api_version: String,
}

impl Identity {
    fn type_error(&self, cause: impl std::fmt::Display) -> DecodeError {
        DecodeError::Type {
            kind: self.kind.clone(),
            version: self.version.clone(),
            cause: cause.to_string(),
        }
    }

    /// Decodes a request body or the result of a patch, without pruning it.
    pub(super) fn read(&self, value: Value) -> Result<Custom, DecodeError> {
        let Value::Object(mut members) = value else {
            return Err(self.type_error(format!(
                "json: cannot unmarshal {} into Go value of type map[string]interface {{}}",
                json_type_name(&value)
            )));
        };
        for (name, upstream_name) in [("kind", "Kind"), ("apiVersion", "apiVersion")] {
            match members.get(name) {
                Some(Value::String(text)) if !text.is_empty() => {}
                Some(Value::String(_) | Value::Null) | None => {
                    let shown = Value::Object(members);
                    return Err(DecodeError::Syntax {
                        kind: self.kind.clone(),
                        cause: format!("Object '{upstream_name}' is missing in '{shown}'"),
                    });
                }
                Some(_) => return Err(self.type_error(format!("{name} must be a string"))),
            }
        }
        let found = members["apiVersion"].as_str().unwrap_or_default();
        if found != self.api_version {
            return Err(DecodeError::Version {
                found: found.to_owned(),
                expected: self.api_version.clone(),
            });
        }
        let meta = match members.remove("metadata") {
            None | Some(Value::Null) => ObjectMeta::default(),
            Some(meta) => {
                caravel_codec::from_value::<ObjectMeta>(&crate::decoding::lenient::metadata(meta))
                    .map_err(|cause| self.type_error(format!("metadata: {cause}")))?
            }
        };
        members.values_mut().for_each(normalise_numbers);
        Ok(Custom {
            meta,
            members,
            defaults_too_large: false,
        })
    }

    /// Decodes a stored object and sets its `apiVersion` and `kind` to this identity's. Other
    /// fields are not converted.
    pub(super) fn read_stored(&self, json: &[u8]) -> Result<Custom, DecodeError> {
        let mut object = self.read_verbatim(json)?;
        for (name, value) in [("apiVersion", &self.api_version), ("kind", &self.kind)] {
            object
                .members
                .insert(name.to_owned(), value.as_str().into());
        }
        Ok(object)
    }

    /// Decodes a stored object in the version that it was written in. Invalid metadata fields are
    /// dropped.
    pub(super) fn read_verbatim(&self, json: &[u8]) -> Result<Custom, DecodeError> {
        let decode_error = |cause: String| DecodeError::Stored {
            kind: self.kind.clone(),
            cause,
        };
        let mut members: Map<String, Value> =
            serde_json::from_slice(json).map_err(|cause| decode_error(cause.to_string()))?;
        let meta = members
            .remove("metadata")
            .map_or(json!({}), crate::decoding::lenient::metadata);
        let mut meta = match caravel_codec::from_value::<ObjectMeta>(&meta) {
            Ok(meta) => meta,
            Err(_) => salvage_metadata(meta),
        };
        // As upstream does, an object that was stored without a generation gets 1.
        meta.generation.get_or_insert(1);
        members.values_mut().for_each(normalise_numbers);
        Ok(Custom {
            meta,
            members,
            defaults_too_large: false,
        })
    }
}

impl Custom {
    /// Removes unknown fields, and the nulls that the schema does not allow.
    pub(super) fn prune(&mut self, schema: &Structural) {
        let mut value = Value::Object(std::mem::take(&mut self.members));
        schema.prune(&mut value);
        schema.drop_nulls(&mut value);
        if let Value::Object(members) = value {
            self.members = members;
        }
    }

    /// Applies the schema's defaults, and records whether they exceeded their size limit.
    pub(super) fn apply_defaults(&mut self, schema: &Structural) {
        let mut value = Value::Object(std::mem::take(&mut self.members));
        let mut remaining_bytes = MAX_DEFAULTED;
        if !self.defaults_too_large {
            let filled = schema.fill(&mut value, &mut remaining_bytes);
            self.defaults_too_large = filled.is_err();
        }
        if let Value::Object(mut members) = value {
            // The metadata is held in `meta`, so any default for `metadata` is discarded.
            members.remove("metadata");
            self.members = members;
        }
    }
}

/// Converts floats without a fraction to integers, because Go writes the number `1.0` as `1`.
fn normalise_numbers(value: &mut Value) {
    /// The bound up to which an `f64` represents every integer exactly.
    const MAX_EXACT_INTEGER: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    match value {
        Value::Array(items) => items.iter_mut().for_each(normalise_numbers),
        Value::Object(members) => members.values_mut().for_each(normalise_numbers),
        Value::Number(number) if number.is_f64() => {
            let float = number
                .as_f64()
                .filter(|float| float.fract() == 0.0 && float.abs() <= MAX_EXACT_INTEGER);
            if let Some(float) = float {
                *value = (float as i64).into();
            }
        }
        _ => {}
    }
}

/// Decodes metadata, keeping each field that is valid on its own.
fn salvage_metadata(meta: Value) -> ObjectMeta {
    let Value::Object(members) = meta else {
        return ObjectMeta::default();
    };
    let valid_members = members.into_iter().filter(|(name, value)| {
        let alone = Value::Object(Map::from_iter([(name.clone(), value.clone())]));
        caravel_codec::from_value::<ObjectMeta>(&alone).is_ok()
    });
    caravel_codec::from_value::<ObjectMeta>(&Value::Object(valid_members.collect()))
        .unwrap_or_default()
}

fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}
