//! Decodes JSON into a typed, normalised object, or reports why the JSON does not fit the type.
//!
//! There are three decoders, from the fastest to the most general:
//!
//! 1. `single_pass` reads the body once, and gives up on anything unusual.
//! 2. `from_body` decodes a simple body directly, and passes any other to `from_value`.
//! 3. `from_value` first rewrites a JSON tree, so that serde accepts what Go's decoder accepts.
//!
//! All three end with `check_and_normalise`. `explain` converts serde's errors to upstream's.
//!
//! Decoding also rejects a malformed quantity, so it has to find all quantities in the object. Most
//! kinds list them in `Strategy::quantities`. For a kind that sets `QUANTITIES_BY_SCHEMA`, the body
//! is instead always parsed into a JSON tree, which is searched with the kind's schema.

use caravel_api::{ResourceType, quantity::Quantity};
use caravel_codec::source::Source;
use serde_json::Value;
use thiserror::Error;

use crate::decoding::single_pass::SchemaChecked;
use crate::strategy::Strategy;
use crate::{decoding::footprint, decoding::lenient};

/// Why JSON cannot be decoded as an object of the kind. For a request body, the response is 400.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    /// The body is not JSON, or is not a JSON object.
    #[error(
        "the object provided is unrecognized (must be of type {kind}): couldn't get version/kind; json parse error: {cause}"
    )]
    Syntax { kind: String, cause: String },
    /// The body is JSON, but does not fit the kind's type.
    #[error("{kind} in version {version:?} cannot be handled as a {kind}: {cause}")]
    Type {
        kind: String,
        version: String,
        cause: String,
    },
    /// The body's `kind` differs from that of the request URL.
    #[error(
        "{found} in version {version:?} cannot be handled as a {kind}: converting ({found}) to ({kind}): unknown conversion"
    )]
    Kind {
        kind: String,
        version: String,
        found: String,
    },
    /// The body's `apiVersion` differs from that of the request URL.
    #[error(
        "the API version in the data ({found}) does not match the expected API version ({expected})"
    )]
    Version { found: String, expected: String },
    /// A stored object cannot be decoded.
    #[error("stored {kind} cannot be decoded: {cause}")]
    Stored { kind: String, cause: String },
}

impl DecodeError {
    pub(crate) fn stored<K: Strategy>(cause: &serde_json::Error) -> Self {
        DecodeError::Stored {
            kind: K::resource_type().kind.to_string(),
            cause: cause.to_string(),
        }
    }
}

/// The `apiVersion` that an object is stored in.
pub fn stored_api_version(json: &[u8]) -> Option<String> {
    #[derive(serde::Deserialize)]
    struct Versioned {
        #[serde(rename = "apiVersion")]
        api_version: String,
    }
    Some(serde_json::from_slice::<Versioned>(json).ok()?.api_version)
}

/// Decodes a body in one pass. Returns `None` if the body needs [`from_body`], for example because
/// a field is unknown or duplicate.
pub(crate) fn single_pass<K: Strategy>(source: &mut dyn Source<'_>) -> Option<K> {
    if K::QUANTITIES_BY_SCHEMA {
        return None;
    }
    let ty = caravel_schema::Schema::get().of(&K::resource_type().definition);
    // This wrapper fails at any input that needs `from_body`.
    let mut source = SchemaChecked::new(source, ty, !K::KEEPS_EMPTY_COLLECTIONS);
    let object = caravel_codec::from_source(&mut source).ok()?;
    check_and_normalise(object).ok()
}

/// Decodes any request body.
pub(crate) fn from_body<K: Strategy>(json: &[u8]) -> Result<K, DecodeError> {
    // `from_value` treats nulls and empty collections as Go does, and limits the decoded size. A
    // small body without nulls or empty collections needs neither, and is decoded directly.
    if !K::QUANTITIES_BY_SCHEMA
        && !lenient::has_empties(json)
        && footprint::is_small(json)
        && let Ok(object) = caravel_codec::from_slice(json)
    {
        return check_and_normalise(object);
    }
    let value =
        serde_json::from_slice(json).map_err(|cause| explain(K::resource_type(), json, &cause))?;
    from_value(value)
}

/// Checks that the object's quantities can be parsed, and normalises it.
fn check_and_normalise<K: Strategy>(mut object: K) -> Result<K, DecodeError> {
    for quantity in object.quantities() {
        Quantity::parse(&quantity.0).map_err(|cause| DecodeError::Type {
            kind: K::resource_type().kind.to_string(),
            version: K::resource_type().version.to_string(),
            cause: cause.to_string(),
        })?;
    }
    object.normalise();
    Ok(object)
}

/// Decodes a JSON value, such as the result of a patch.
pub(crate) fn from_value<K: Strategy>(mut value: Value) -> Result<K, DecodeError> {
    let ty = caravel_schema::Schema::get().of(&K::resource_type().definition);
    // Refuse a value that would take too much memory once it is decoded.
    footprint::check(&value, ty).map_err(|cause| DecodeError::Type {
        kind: K::resource_type().kind.to_string(),
        version: K::resource_type().version.to_string(),
        cause,
    })?;
    // Replace nulls in maps and lists by zero values, as Go does.
    lenient::fill(&mut value, ty);
    if K::QUANTITIES_BY_SCHEMA {
        crate::validation::quantities::canonicalise(&mut value, ty).map_err(|cause| {
            DecodeError::Type {
                kind: K::resource_type().kind.to_string(),
                version: K::resource_type().version.to_string(),
                cause: cause.to_string(),
            }
        })?;
    }
    // An empty `managedFields` list is a request to clear that field, so it must survive
    // `drop_empties`.
    if let Some(meta) = value.get_mut("metadata") {
        lenient::keep_ownership_reset(meta);
    }
    if !K::KEEPS_EMPTY_COLLECTIONS {
        lenient::drop_empties(&mut value, ty);
    }
    let json = value.to_string().into_bytes();
    check_and_normalise(
        caravel_codec::from_slice(&json)
            .map_err(|cause| explain(K::resource_type(), &json, &cause))?,
    )
}

/// Converts serde's error into upstream's. serde offers only the text of an error, so this function
/// and its helpers parse that text. The tests decode real input for each form of message, so they
/// fail if serde changes its wording.
fn explain(resource_type: &ResourceType, json: &[u8], cause: &serde_json::Error) -> DecodeError {
    if cause.is_syntax() || cause.is_eof() || cause.is_io() {
        return DecodeError::Syntax {
            kind: resource_type.kind.to_string(),
            cause: cause.to_string(),
        };
    }
    let text = cause.to_string();
    let text = text
        .rsplit_once(" at line ")
        .map_or(text.as_str(), |(text, _)| text);
    // A wrong `kind` or `apiVersion` gives `invalid value: string "Pod", expected Deployment`.
    if let Some((found, expected)) = text
        .strip_prefix("invalid value: string \"")
        .and_then(|rest| rest.rsplit_once("\", expected "))
    {
        if expected == resource_type.kind {
            return DecodeError::Kind {
                kind: resource_type.kind.to_string(),
                version: resource_type.version.to_string(),
                found: found.to_owned(),
            };
        }
        if expected == resource_type.api_version() {
            return DecodeError::Version {
                found: found.to_owned(),
                expected: expected.to_owned(),
            };
        }
    }
    // serde reports only a line and a column, so the field's path is computed from those.
    let path = path_at(json, byte_offset(json, cause.line(), cause.column()));
    DecodeError::Type {
        kind: resource_type.kind.to_string(),
        version: resource_type.version.to_string(),
        cause: to_go_message(&resource_type.kind, &path, text),
    }
}

/// Translates serde's message into that of Go's decoder, if Go has a matching one.
///
/// ```text
/// serde: invalid type: string "3", expected i32
/// Go:    json: cannot unmarshal string into Go struct field Deployment.spec.replicas of type int32
/// ```
fn to_go_message(kind: &str, path: &str, text: &str) -> String {
    if let Some(at) = base64_offset(text) {
        return format!("illegal base64 data at input byte {at} ({path})");
    }
    if let Some((found_type, expected)) = text
        .strip_prefix("invalid type: ")
        .and_then(|rest| rest.rsplit_once(", expected "))
    {
        let found_type = match found_type.split([' ', '`']).next().unwrap_or_default() {
            "string" => "string",
            "integer" | "floating" => "number",
            "boolean" => "bool",
            "map" => "object",
            "sequence" => "array",
            other => other,
        };
        let expected = match expected {
            "a string" => "string",
            "a boolean" => "bool",
            "a sequence" => "[]",
            "a map" => "map",
            "i32" => "int32",
            "i64" => "int64",
            other => other.strip_prefix("a base64-encoded ").unwrap_or(other),
        };
        if path.is_empty() {
            return format!("json: cannot unmarshal {found_type} into Go value of type {expected}");
        }
        return format!(
            "json: cannot unmarshal {found_type} into Go struct field {kind}.{path} of type {expected}"
        );
    }
    format!("json: {path}: {text}")
}

/// Extracts the offset from a base64 error message. Returns `None` for any other message.
fn base64_offset(text: &str) -> Option<usize> {
    if let Some(rest) = text
        .strip_prefix("Invalid symbol ")
        .or_else(|| text.strip_prefix("Invalid last symbol "))
    {
        let digits = rest.split_once("offset ")?.1;
        return digits.split(['.', ',']).next()?.parse().ok();
    }
    // These two messages have no offset, so they are reported at byte 0.
    if text.starts_with("Invalid padding") || text.starts_with("Invalid input length") {
        return Some(0);
    }
    None
}

/// Converts a 1-based line and column to a byte offset.
fn byte_offset(json: &[u8], line: usize, column: usize) -> usize {
    let start: usize = json
        .split_inclusive(|byte| *byte == b'\n')
        .take(line.saturating_sub(1))
        .map(<[u8]>::len)
        .sum();
    (start + column).min(json.len())
}

/// Returns the path of the value at a byte offset, such as `spec.containers[0].name`.
fn path_at(json: &[u8], end: usize) -> String {
    let mut path = String::new();
    for segment in open_segments(json, end) {
        match segment {
            Segment::Member(name) if name.is_empty() => {}
            Segment::Member(name) => {
                if !path.is_empty() {
                    path.push('.');
                }
                path.push_str(&name);
            }
            Segment::Item(index) => path.push_str(&format!("[{index}]")),
        }
    }
    path
}

/// The current position in one object or list.
enum Segment {
    Member(String),
    Item(usize),
}

/// Scans the JSON up to `end`, and returns a segment for each object or list that is still open.
/// After `{"a":[{"b":1},{"c":2`, the segments are `a`, `[1]` and `c`.
fn open_segments(json: &[u8], end: usize) -> Vec<Segment> {
    let mut segments: Vec<Segment> = Vec::new();
    let mut last_string = String::new();
    let mut at = 0;
    while at < end {
        // The parser may have read one byte beyond a bad scalar, or the opening bracket of a bad
        // object or list. A bracket or comma in the last byte is therefore ignored, so that the
        // path still names the bad value.
        let is_last_byte = at + 1 == end;
        match json[at] {
            b'"' => {
                let start = at + 1;
                at = start;
                while at < json.len() && json[at] != b'"' {
                    at += if json[at] == b'\\' { 2 } else { 1 };
                }
                last_string =
                    String::from_utf8_lossy(&json[start..at.min(json.len())]).into_owned();
            }
            // The last string was a key.
            b':' => {
                if let Some(Segment::Member(name)) = segments.last_mut() {
                    *name = std::mem::take(&mut last_string);
                }
            }
            b'{' if !is_last_byte => segments.push(Segment::Member(String::new())),
            b'[' if !is_last_byte => segments.push(Segment::Item(0)),
            b'}' | b']' if !is_last_byte => {
                segments.pop();
            }
            b',' if !is_last_byte => {
                if let Some(Segment::Item(index)) = segments.last_mut() {
                    *index += 1;
                }
            }
            _ => {}
        }
        at += 1;
    }
    segments
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::{apps::v1::Deployment, core::v1::Secret};

    #[test]
    fn errors_name_the_field_and_the_cause() {
        let deployment = |json: &str| {
            from_body::<Deployment>(json.as_bytes())
                .unwrap_err()
                .to_string()
        };
        for (json, want) in [
            (
                r#"{"spec":{"replicas":"3"}}"#,
                r#"Deployment in version "v1" cannot be handled as a Deployment: json: cannot unmarshal string into Go struct field Deployment.spec.replicas of type int32"#,
            ),
            (
                r#"{"spec":{"template":{"spec":{"containers":[{"name":"a"},{"name":5,"image":"x"}]}}}}"#,
                r#"Deployment in version "v1" cannot be handled as a Deployment: json: cannot unmarshal number into Go struct field Deployment.spec.template.spec.containers[1].name of type string"#,
            ),
            (
                r#"{"spec":7}"#,
                r#"Deployment in version "v1" cannot be handled as a Deployment: json: cannot unmarshal number into Go struct field Deployment.spec of type DeploymentSpec"#,
            ),
        ] {
            assert_eq!(deployment(json), want);
        }
        assert!(deployment("{").starts_with("the object provided is unrecognized"));
        for (json, want) in [
            (
                "[1]",
                "json: cannot unmarshal array into Go value of type Deployment",
            ),
            (
                r#"{"spec":{"replicas":[1]}}"#,
                "json: cannot unmarshal array into Go struct field Deployment.spec.replicas of type int32",
            ),
        ] {
            assert!(deployment(json).ends_with(want), "{}", deployment(json));
        }
        for (json, want) in [
            (
                r#"{"kind":"Pod"}"#,
                r#"Pod in version "v1" cannot be handled as a Deployment"#,
            ),
            (
                r#"{"apiVersion":"v1"}"#,
                "the API version in the data (v1) does not match the expected API version (apps/v1)",
            ),
        ] {
            assert!(deployment(json).starts_with(want), "{}", deployment(json));
        }
        // Byte 3 of the value is a space, which base64 does not allow.
        let secret = from_body::<Secret>(br#"{"kind":"Secret","data":{"user":"not base64!"}}"#)
            .unwrap_err()
            .to_string();
        assert!(
            secret.contains("illegal base64 data at input byte 3"),
            "{secret}"
        );
        // Wrong padding and a wrong length have no position, and are reported at byte 0.
        for (data, offset) in [("YQ=", 0), ("YWJjZ", 0)] {
            let json = format!(r#"{{"data":{{"user":"{data}"}}}}"#);
            let error = from_body::<Secret>(json.as_bytes())
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(&format!("illegal base64 data at input byte {offset}")),
                "{error}"
            );
        }
        let value = from_value::<Deployment>(serde_json::json!({"spec": {"replicas": "3"}}))
            .unwrap_err()
            .to_string();
        assert!(value.contains("Deployment.spec.replicas"), "{value}");
    }
}
