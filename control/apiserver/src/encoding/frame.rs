//! Encodes watch events as frames: a line of JSON, or length-prefixed protobuf.

use bytes::Bytes;
use caravel_api::ApiError;
use caravel_store::Event;

use crate::request::negotiate::Encoding;

/// The content type of a watch response. Watches that accept YAML get JSON.
pub(crate) fn media_type(encoding: Encoding) -> &'static str {
    match encoding {
        Encoding::Protobuf => caravel_protobuf::WATCH_MEDIA_TYPE,
        Encoding::Json | Encoding::Yaml => "application/json",
    }
}

/// Encodes a watch event of a type such as `ADDED`, given its object's JSON.
pub(crate) fn of(encoding: Encoding, event: &str, object: &[u8]) -> Result<Bytes, ApiError> {
    if encoding != Encoding::Protobuf {
        return Ok(caravel_store::frame(event, object));
    }
    let frame = caravel_protobuf::watch_frame(event, object);
    frame.map(Bytes::from).map_err(ApiError::internal)
}

/// Returns the frame of a store event. The frame is cached in the event, so that all watchers share
/// one copy. `object` returns the object's JSON as clients see it.
pub(crate) fn shared(
    encoding: Encoding,
    event: &Event,
    object: impl Fn() -> Bytes,
) -> Result<Bytes, ApiError> {
    if encoding != Encoding::Protobuf {
        return Ok(event.frame(object));
    }
    let encode = || of(encoding, event.kind.as_str(), &object());
    // The cache holds no errors, so after a failure `encode` runs again to get the error.
    event
        .protobuf_frame(|| encode().ok())
        .map_or_else(encode, Ok)
}

/// The last frame of a watch that failed.
pub(crate) fn error(encoding: Encoding, error: &ApiError) -> Bytes {
    of(encoding, "ERROR", &error.to_json()).unwrap_or_default()
}
