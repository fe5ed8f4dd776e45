//! Copies request and response bodies for the audit levels Request and RequestResponse. A copy is
//! converted to JSON, and has a size limit.
//!
//! The bodies themselves pass unchanged. A request body is copied as its handler reads it, so no
//! body is recorded for a forbidden request.

use crate::connection::body::{self, Body, BoxError};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, header};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use parking_lot::Mutex;
use serde_json::Value;
use serde_json::value::RawValue;
use std::sync::Arc;
use std::time::Duration;

/// The largest body that is recorded, in bytes of compact JSON. A request body is copied in full
/// and compacted before this limit applies, so that a client cannot keep the body out of the log by
/// padding it with whitespace.
const MAX_RECORDED: usize = 256 * 1024;
/// The longest time that a response is delayed while its body is copied. This matters only for a
/// body that is streamed from another server, since all other bodies are already in memory.
const READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Marks a body that is left out of the record, because it is too large or cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Truncated;

/// The bytes that were copied so far, or `Truncated` once they have exceeded the limit.
type BodyCopy = Result<Vec<u8>, Truncated>;

/// The copy of one body, which grows as the body is read, and its media type.
pub(super) struct Captured {
    media_type: String,
    copy: Arc<Mutex<BodyCopy>>,
}

/// Appends a frame's data to the copy, or gives up the copy if it would exceed `limit`.
fn append(copy: &Mutex<BodyCopy>, frame: &Frame<Bytes>, limit: usize) {
    let data: &[u8] = match frame.data_ref() {
        Some(data) => data,
        None => &[],
    };
    let mut copy = copy.lock();
    match &mut *copy {
        Ok(bytes) if bytes.len() + data.len() <= limit => bytes.extend_from_slice(data),
        _ => *copy = Err(Truncated),
    }
}

/// Moves the frames of `body` to `frames_read`, and appends them to `copy`. Returns true at the end
/// of the body, and false after an error or at the size limit.
async fn read_ahead(
    body: &mut Body,
    frames_read: &mut Vec<Result<Frame<Bytes>, BoxError>>,
    copy: &Mutex<BodyCopy>,
) -> bool {
    while let Some(result) = body.frame().await {
        if let Ok(frame) = &result {
            append(copy, frame, MAX_RECORDED);
        }
        let must_stop = result.is_err() || copy.lock().is_err();
        frames_read.push(result);
        if must_stop {
            return false;
        }
    }
    true
}

impl Captured {
    fn new(headers: &HeaderMap) -> Self {
        let media_type = headers.get(header::CONTENT_TYPE);
        let media_type = media_type.and_then(|value| value.to_str().ok());
        let media_type = media_type.and_then(|value| value.split(';').next());
        Self {
            media_type: media_type.unwrap_or_default().to_ascii_lowercase(),
            copy: Arc::new(Mutex::new(Ok(Vec::new()))),
        }
    }

    /// Wraps a request's body, so that it is copied while the handler reads it.
    pub(super) fn of_request(request: &mut http::Request<Body>) -> Self {
        let captured = Self::new(request.headers());
        let copy = captured.copy.clone();
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = TeeBody { body, copy }.boxed_unsync();
        captured
    }

    /// Copies a response's body by reading it ahead of the client, because the record is written
    /// before the body is sent. `response` then gets a new body with the same content.
    pub(super) async fn of_response(response: &mut http::Response<Body>) -> Self {
        let captured = Self::new(response.headers());
        let is_compressed = response.headers().contains_key(header::CONTENT_ENCODING);
        let is_too_large = response.body().size_hint().lower() > MAX_RECORDED as u64;
        if is_compressed || is_too_large {
            *captured.copy.lock() = Err(Truncated);
            return captured;
        }
        let mut body = std::mem::take(response.body_mut());
        let mut frames_read = Vec::new();
        let reading = read_ahead(&mut body, &mut frames_read, &captured.copy);
        let is_complete = tokio::time::timeout(READ_AHEAD_TIMEOUT, reading)
            .await
            .unwrap_or(false);
        if !is_complete {
            *captured.copy.lock() = Err(Truncated);
        }
        *response.body_mut() = match &*captured.copy.lock() {
            Ok(bytes) => body::full(bytes.clone()),
            // The client gets the frames that were read, and then the rest.
            Err(Truncated) => {
                let frames = stream::iter(frames_read).chain(BodyStream::new(body));
                StreamBody::new(frames).boxed_unsync()
            }
        };
        captured
    }

    /// The copy as compact JSON, or `None` if the body is empty.
    pub(super) fn json(
        self,
        omit_managed_fields: bool,
    ) -> Result<Option<Box<RawValue>>, Truncated> {
        // A `TeeBody` may still share the copy. Leaving `Truncated` in its place stops the copying.
        let bytes = std::mem::replace(&mut *self.copy.lock(), Err(Truncated))?;
        if bytes.is_empty() {
            return Ok(None);
        }
        let json = to_compact_json(self.media_type.trim(), bytes).ok_or(Truncated)?;
        if json.len() > MAX_RECORDED {
            return Err(Truncated);
        }
        let mut value = serde_json::from_slice(&json).map_err(|_| Truncated)?;
        if omit_managed_fields {
            remove_managed_fields(&mut value);
        }
        Ok(serde_json::value::to_raw_value(&value).ok())
    }
}

fn to_compact_json(media_type: &str, bytes: Vec<u8>) -> Option<Vec<u8>> {
    if media_type == caravel_protobuf::MEDIA_TYPE {
        let max_json_bytes = 4 * MAX_RECORDED;
        caravel_protobuf::to_json(&bytes, max_json_bytes).ok()
    } else if media_type.ends_with("yaml") {
        let schema_requires_string = |_: &[caravel_yaml::Step<'_>]| false;
        caravel_yaml::to_json(&bytes, &schema_requires_string).ok()
    } else {
        strip_whitespace(bytes)
    }
}

/// Validates JSON, and strips the whitespace outside its strings. Unlike decoding, this takes no
/// more memory than the text.
fn strip_whitespace(mut json: Vec<u8>) -> Option<Vec<u8>> {
    serde_json::from_slice::<serde::de::IgnoredAny>(&json).ok()?;
    let mut is_in_string = false;
    let mut is_after_backslash = false;
    json.retain(|&byte| {
        if is_after_backslash {
            is_after_backslash = false;
        } else if byte == b'\\' {
            is_after_backslash = true;
        } else if byte == b'"' {
            is_in_string = !is_in_string;
        }
        is_in_string || !byte.is_ascii_whitespace()
    });
    Some(json)
}

/// Removes `managedFields` from an object, from the items of a list, or from the rows of a Table.
fn remove_managed_fields(value: &mut Value) {
    let remove_from = |object: &mut Value| {
        if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
            metadata.remove("managedFields");
        }
    };
    if let Some(Value::Array(items)) = value.get_mut("items") {
        for item in items {
            remove_from(item);
        }
    }
    if let Some(Value::Array(rows)) = value.get_mut("rows") {
        for object in rows.iter_mut().filter_map(|row| row.get_mut("object")) {
            remove_from(object);
        }
    }
    remove_from(value);
}

/// A body that is copied for the audit log as it is read.
struct TeeBody {
    body: Body,
    copy: Arc<Mutex<BodyCopy>>,
}

impl http_body::Body for TeeBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = std::pin::Pin::new(&mut self.body).poll_frame(context);
        if let std::task::Poll::Ready(Some(Ok(frame))) = &polled {
            append(&self.copy, frame, body::MAX_BODY);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OMIT_MANAGED_FIELDS: bool = true;
    const KEEP_MANAGED_FIELDS: bool = false;

    /// A body of unknown length, in small frames.
    fn streamed(text: &str) -> Body {
        let frames = text.as_bytes().chunks(1000);
        let frames = frames.map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk))));
        StreamBody::new(stream::iter(frames.collect::<Vec<_>>())).boxed_unsync()
    }

    #[tokio::test]
    async fn a_request_that_is_padded_with_whitespace_is_still_recorded() {
        let json = r#"{"a \" b\\":" "}"#;
        let padded = format!("{json}{}", " ".repeat(2 * MAX_RECORDED));
        let mut request = http::Request::new(streamed(&padded));
        let captured = Captured::of_request(&mut request);
        request.into_body().collect().await.unwrap();
        assert_eq!(
            captured.json(KEEP_MANAGED_FIELDS).unwrap().unwrap().get(),
            json
        );
    }

    #[tokio::test]
    async fn a_body_passes_unchanged_and_is_recorded_as_one_line_of_json() {
        let long = format!("\"{}\"", "x".repeat(MAX_RECORDED));
        let managed = r#"{"metadata":{"managedFields":[]}}"#;
        let list = format!(r#"{{"items":[{managed}],"rows":[{{"object":{managed}}}]}}"#);
        let bare = r#"{"items":[{"metadata":{}}],"rows":[{"object":{"metadata":{}}}]}"#;
        // Each case has the media type, the body, and the JSON that is recorded.
        #[rustfmt::skip]
        let cases = [
            ("application/json", "{\n\"a\": 1\n}", Ok(Some(r#"{"a":1}"#))),
            ("application/apply-patch+yaml; charset=utf-8", "a: 1\n", Ok(Some(r#"{"a":1}"#))),
            ("application/json", managed, Ok(Some(r#"{"metadata":{}}"#))),
            ("application/json", &list, Ok(Some(bare))),
            // A second line must not reach the log, where it would pass for another record.
            ("application/json", "{}\n{\"forged\": 1}", Err(&Truncated)),
            ("application/yaml", "", Ok(None)),
            ("application/json", &long, Err(&Truncated)),
        ];
        for (media_type, sent, expected) in cases {
            let request = http::Request::builder().header("content-type", media_type);
            let mut request = request.body(streamed(sent)).unwrap();
            let response = http::Response::builder().header("content-type", media_type);
            let mut response = response.body(streamed(sent)).unwrap();
            for (captured, body) in [
                (Captured::of_request(&mut request), request.into_body()),
                (
                    Captured::of_response(&mut response).await,
                    response.into_body(),
                ),
            ] {
                assert_eq!(body.collect().await.unwrap().to_bytes(), sent);
                let json = captured.json(OMIT_MANAGED_FIELDS);
                let json = json.as_ref().map(|json| json.as_deref().map(RawValue::get));
                assert_eq!(json, expected, "{media_type}");
            }
        }
    }
}
