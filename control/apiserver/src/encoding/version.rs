//! Converts the JSON of requests and responses between the client's API version and the kind's
//! *typed* version. That is the storage version, and the only one with a Rust type.
//!
//! Validation, field management and the store use only typed versions. In this module, `version` is
//! the client's version. Its `conversion` is `None` if it is the typed version itself.

use caravel_api::{ResourceType, versions};
use caravel_registry::{DecodeError, Object};
use caravel_schema::patch::{PatchError, json};
use serde_json::Value;

/// Decodes a client's JSON into an object of the typed version.
pub(crate) fn decode(version: &ResourceType, json: &[u8]) -> Result<Box<dyn Object>, DecodeError> {
    if version.conversion.is_none() {
        return caravel_registry::resource(version).decode(json);
    }
    let value = serde_json::from_slice(json).map_err(|error| DecodeError::Syntax {
        kind: version.kind.to_string(),
        cause: error.to_string(),
    })?;
    from_value(version, value)
}

/// As [`decode`], from a value (a patch's result).
pub(crate) fn from_value(
    version: &ResourceType,
    value: Value,
) -> Result<Box<dyn Object>, DecodeError> {
    let typed = typed(version, value)?;
    let decoded = caravel_registry::resource(version).from_value(typed);
    decoded.map_err(|error| match error {
        // The error names the version that the client used.
        DecodeError::Type { kind, cause, .. } => DecodeError::Type {
            kind,
            version: version.version.to_string(),
            cause,
        },
        other => other,
    })
}

/// Converts a client's JSON, which may be a partial object, to the typed version.
pub(crate) fn typed(version: &ResourceType, mut value: Value) -> Result<Value, DecodeError> {
    if version.conversion.is_none() {
        return Ok(value);
    }
    if let Some(found) = value["apiVersion"]
        .as_str()
        .filter(|found| *found != version.api_version())
    {
        return Err(DecodeError::Version {
            found: found.to_owned(),
            expected: version.api_version(),
        });
    }
    if let Some(found) = value["kind"]
        .as_str()
        .filter(|found| *found != version.kind)
    {
        return Err(DecodeError::Kind {
            kind: version.kind.to_string(),
            version: version.version.to_string(),
            found: found.to_owned(),
        });
    }
    versions::to_storage(version, &mut value).map_err(|cause| DecodeError::Type {
        kind: version.kind.to_string(),
        version: version.version.to_string(),
        cause: cause.to_string(),
    })?;
    Ok(value)
}

/// Converts an object to JSON in the client's version.
pub(crate) fn to_value(version: &ResourceType, object: &dyn Object) -> Value {
    let mut value = object.to_value();
    if version.conversion.is_some() {
        versions::from_storage(version, &mut value);
    }
    value
}

/// Returns a built-in object as clients see it, or `None` for any other object. The result has the
/// keys that Kubernetes' Go types write even when they are unset, such as
/// `"creationTimestamp":null`.
pub(crate) fn with_unset_keys(object: &Value) -> Option<Value> {
    serde_json::from_slice(&caravel_protobuf::complete(object.to_string().as_bytes())?).ok()
}

/// Applies a JSON Patch. The client may refer to keys that only [`with_unset_keys`] adds, so a
/// patch that fails on the stored object is tried again on the completed one.
pub(crate) fn apply_json_patch(object: &Value, patch: &[u8]) -> Result<Value, PatchError> {
    json::apply(object, patch).or_else(|error| match with_unset_keys(object) {
        Some(completed) => json::apply(&completed, patch),
        None => Err(error),
    })
}
