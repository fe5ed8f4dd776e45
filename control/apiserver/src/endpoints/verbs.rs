//! The HTTP handlers of the verbs, and their shared helpers for decoding request bodies and building responses.

pub(crate) mod change;
pub(crate) mod list;
mod object;
pub(crate) mod patch;
pub(crate) mod read;
pub(crate) mod watch;

use crate::connection::body::{self, Body};
use crate::encoding::respond;
use crate::encoding::shape::{self, Include};
use crate::encoding::version;
use crate::request::context::RequestContext;
use crate::request::negotiate::{self, Encoding};
use crate::request::offload;
use crate::request::options::{Validation, WriteOptions};
use crate::write::{Pipeline, Target, Writer, Written};
use bytes::Bytes;
use caravel_api::{ApiError, ResourceType};
use caravel_codec::JsonSource;
use caravel_codec::source::Source;
use caravel_registry::Object;
use caravel_schema::TypeRef;
use http::{Response, StatusCode};

/// The deepest JSON nesting that a body may have.
const MAX_DEPTH: usize = 120;

/// The writer for a request, with its user and options. `options_kind` is a name such as
/// `CreateOptions`.
pub(crate) fn writer<'a>(
    pipeline: &'a Pipeline,
    context: &'a RequestContext,
    options_kind: &'static str,
) -> Result<Writer<'a>, ApiError> {
    let options = WriteOptions::parse(&context.query, context.user_agent(), options_kind)?;
    Ok(Writer {
        pipeline,
        user: &context.user,
        epoch: context.epoch,
        annotations: Some(&context.annotations),
        options,
    })
}

/// Reads a body in any supported encoding, and converts it to JSON. `ty` is the body's schema,
/// which tells which YAML values are strings.
pub(crate) async fn json_body(
    context: &RequestContext,
    body: Body,
    ty: TypeRef<'_>,
) -> Result<Bytes, ApiError> {
    let encoding = negotiate::body_encoding(&context.headers)
        .map_err(|_| ApiError::unsupported_media_type(respond::MEDIA_TYPES))?;
    let bytes = read(body).await?;
    match encoding {
        Encoding::Json => Ok(bytes),
        Encoding::Yaml if bytes.is_empty() => Ok(bytes),
        Encoding::Yaml => {
            reserve_for_aliases(&bytes).await;
            yaml_to_json(&bytes, ty)
        }
        Encoding::Protobuf => protobuf_to_json(&bytes),
    }
}

/// A protobuf body as JSON bytes.
pub fn protobuf_to_json(bytes: &[u8]) -> Result<Bytes, ApiError> {
    // Field names and Go's zero values make the JSON longer than the body.
    let json = caravel_protobuf::to_json(bytes, 4 * body::MAX_BODY).map_err(|error| {
        ApiError::bad_request(format!("the object provided is unrecognized: {error}"))
    })?;
    Ok(json.into())
}

/// Reads a body's bytes. If the body is large, the rest of the request runs off the async workers.
pub(crate) async fn read(body: Body) -> Result<Bytes, ApiError> {
    let bytes = body::read(body).await?;
    offload::reserve(bytes.len()).await;
    Ok(bytes)
}

/// Moves the request off the async workers if its YAML may have aliases. Aliases can expand a short
/// document up to the size limit of a body.
pub(crate) async fn reserve_for_aliases(yaml: &[u8]) {
    if yaml.contains(&b'&') && yaml.contains(&b'*') {
        offload::reserve(offload::MEDIUM).await;
    }
}

/// The first YAML document as JSON bytes.
pub(crate) fn yaml_to_json(bytes: &[u8], ty: TypeRef<'_>) -> Result<Bytes, ApiError> {
    let json = caravel_yaml::to_json(bytes, &|path| caravel_registry::is_string(ty, path));
    json.map(Bytes::from).map_err(|error| {
        ApiError::bad_request(format!(
            "the object provided is unrecognized: error converting YAML to JSON: {error}"
        ))
    })
}

/// Rejects JSON that is nested too deeply or has too many objects and lists, before a recursive decoder sees it.
pub(crate) fn check_depth(json: &[u8]) -> Result<(), ApiError> {
    const OBJECT_WEIGHT: usize = 4;
    const LIST_WEIGHT: usize = 1;
    let (mut depth, mut in_string, mut escaped) = (0usize, false, false);
    // The weight estimates the memory of the decoded value. An object weighs 4 and a list 1, but an
    // empty one allocates nothing and weighs 0. For example, `{"a":[1],"b":{}}` weighs 5.
    let mut total_weight = 0;
    // The weight of the object or list that was just opened, which may still turn out to be empty.
    let mut pending_weight = 0;
    for byte in json {
        if pending_weight > 0 && !byte.is_ascii_whitespace() {
            let is_empty = matches!(byte, b'}' | b']');
            if !is_empty {
                total_weight += pending_weight;
            }
            pending_weight = 0;
            if total_weight > OBJECT_WEIGHT * body::MAX_OBJECTS {
                return Err(ApiError::too_large(
                    "the request contains too many JSON objects and lists",
                ));
            }
        }
        match byte {
            _ if escaped => escaped = false,
            b'\\' if in_string => escaped = true,
            b'"' => in_string = !in_string,
            b'{' | b'[' if !in_string => {
                depth += 1;
                pending_weight = if *byte == b'{' {
                    OBJECT_WEIGHT
                } else {
                    LIST_WEIGHT
                };
                if depth > MAX_DEPTH {
                    return Err(ApiError::bad_request(
                        "the object provided is unrecognized: exceeded max depth",
                    ));
                }
            }
            b'}' | b']' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    Ok(())
}

/// Decodes an object in the version of `resource_type`. Returns it with the warnings about its unknown fields.
pub(crate) fn decode(
    resource_type: &ResourceType,
    json: &[u8],
    validation: Validation,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    match decode_single_pass(resource_type, &mut JsonSource::new(json)) {
        Some(object) => Ok((object, Vec::new())),
        None => decode_general(resource_type, json, validation),
    }
}

/// The fast decoder. It returns `None` for any unusual body, such as one with an error or an
/// unknown field.
fn decode_single_pass(
    resource_type: &ResourceType,
    source: &mut dyn Source<'_>,
) -> Option<Box<dyn Object>> {
    if resource_type.conversion.is_some() {
        return None;
    }
    caravel_registry::resource(resource_type).decode_single_pass(source)
}

/// Decodes a body that the single-pass decoder declines. It takes several passes, and reports all errors and warnings.
fn decode_general(
    resource_type: &ResourceType,
    json: &[u8],
    validation: Validation,
) -> Result<(Box<dyn Object>, Vec<String>), ApiError> {
    check_depth(json)?;
    let object = version::decode(resource_type, json)
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    if validation == Validation::Ignore {
        return Ok((object, Vec::new()));
    }
    let unknown = caravel_registry::unknown_fields(resource_type, json);
    if unknown.is_empty() || validation == Validation::Warn {
        return Ok((object, unknown));
    }
    Err(ApiError::bad_request(format!(
        "{} in version {:?} cannot be handled as a {}: strict decoding error: {}",
        resource_type.kind,
        resource_type.version,
        resource_type.kind,
        unknown.join(", ")
    )))
}

/// Builds the response to a write: the object and its warnings, with 201 if it was created.
pub(crate) fn respond_to_write(
    context: &RequestContext,
    target: &Target,
    done: Written,
    earlier_warnings: Vec<String>,
) -> Result<Response<Body>, ApiError> {
    let status = if done.created {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    };
    let mut warnings = earlier_warnings;
    warnings.extend(done.warnings);
    let include = Include::parse(context.query.get("includeObject"))?;
    let json = shape::to_version(&target.version, done.json, done.revision)?;
    let json = shape::convert_object(&target.version, json, context.accepted.shape, include)?;
    let mut response = respond::document(status, json, context.accepted);
    respond::warn(&mut response, &warnings);
    Ok(response)
}
