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
const READ_AHEAD: Duration = Duration::from_secs(1);

/// Marks a body that is left out of the record, because it is too large or cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Truncated;

/// The bytes that were copied so far, or `Truncated` once they have exceeded the limit.
type Bounded = Result<Vec<u8>, Truncated>;

/// The copy of one body, which grows as the body is read.
pub(super) struct Captured {
    media_type: String,
    bytes: Arc<Mutex<Bounded>>,
}

fn append(copy: &Mutex<Bounded>, frame: &Frame<Bytes>, limit: usize) {
    let (mut copy, data) = (copy.lock(), frame.data_ref().map_or(&[][..], |data| data));
    match &mut *copy {
        Ok(bytes) if bytes.len() + data.len() <= limit => bytes.extend_from_slice(data),
        _ => *copy = Err(Truncated),
    }
}

impl Captured {
    fn new(headers: &HeaderMap) -> Self {
        let media_type = headers.get(header::CONTENT_TYPE);
        let media_type = media_type.and_then(|value| value.to_str().ok());
        let media_type = media_type.and_then(|value| value.split(';').next());
        Self {
            media_type: media_type.unwrap_or_default().to_ascii_lowercase(),
            bytes: Arc::new(Mutex::new(Ok(Vec::new()))),
        }
    }

    pub(super) fn of_request(request: &mut http::Request<Body>) -> Self {
        let captured = Self::new(request.headers());
        let copy = captured.bytes.clone();
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = TeeBody { body, copy }.boxed_unsync();
        captured
    }

    pub(super) async fn of_response(response: &mut http::Response<Body>) -> Self {
        let captured = Self::new(response.headers());
        let encoded = response.headers().contains_key(header::CONTENT_ENCODING);
        if encoded || response.body().size_hint().lower() > MAX_RECORDED as u64 {
            *captured.bytes.lock() = Err(Truncated);
            return captured;
        }
        let (mut body, mut read) = (std::mem::take(response.body_mut()), Vec::new());
        let read_all = async {
            while let Some(frame) = body.frame().await {
                let copied = frame
                    .as_ref()
                    .map(|frame| append(&captured.bytes, frame, MAX_RECORDED))
                    .is_ok();
                read.push(frame);
                if !copied || captured.bytes.lock().is_err() {
                    return false;
                }
            }
            true
        };
        let is_complete = tokio::time::timeout(READ_AHEAD, read_all).await == Ok(true);
        *response.body_mut() = match &mut *captured.bytes.lock() {
            Ok(bytes) if is_complete => body::full(bytes.clone()),
            copy => {
                *copy = Err(Truncated);
                let frames = stream::iter(read).chain(BodyStream::new(body));
                StreamBody::new(frames).boxed_unsync()
            }
        };
        captured
    }

    /// The copy as compact JSON, or `None` if the body is empty.
    pub(super) fn json(self, omit_managed: bool) -> Result<Option<Box<RawValue>>, Truncated> {
        let bytes = std::mem::replace(&mut *self.bytes.lock(), Err(Truncated))?;
        let json = match self.media_type.trim() {
            _ if bytes.is_empty() => return Ok(None),
            caravel_protobuf::MEDIA_TYPE => {
                caravel_protobuf::to_json(&bytes, 4 * MAX_RECORDED).ok()
            }
            // The closure says that no schema forces a YAML value to be a string.
            yaml if yaml.ends_with("yaml") => caravel_yaml::to_json(&bytes, &|_| false).ok(),
            _ => compact(bytes),
        };
        let json = json
            .filter(|json| json.len() <= MAX_RECORDED)
            .ok_or(Truncated)?;
        let mut value = serde_json::from_slice(&json).map_err(|_| Truncated)?;
        if omit_managed {
            remove_managed_fields(&mut value);
        }
        Ok(serde_json::value::to_raw_value(&value).ok())
    }
}

/// Validates JSON and strips its whitespace. Unlike decoding, this takes no more memory than the text.
fn compact(mut json: Vec<u8>) -> Option<Vec<u8>> {
    serde_json::from_slice::<serde::de::IgnoredAny>(&json).ok()?;
    let (mut quoted, mut escaped) = (false, false);
    json.retain(|byte| {
        quoted ^= *byte == b'"' && !escaped;
        escaped = *byte == b'\\' && !escaped;
        quoted || !byte.is_ascii_whitespace()
    });
    Some(json)
}

/// Removes `managedFields` from an object, from the items of a list, or from the rows of a Table.
fn remove_managed_fields(value: &mut Value) {
    let remove = |object: Option<&mut Value>| {
        if let Some(Value::Object(metadata)) = object.and_then(|object| object.get_mut("metadata"))
        {
            metadata.remove("managedFields");
        }
    };
    for (list, object) in [("items", ""), ("rows", "/object")] {
        let items = value.get_mut(list).and_then(Value::as_array_mut);
        for item in items.into_iter().flatten() {
            remove(item.pointer_mut(object));
        }
    }
    remove(Some(value));
}

/// A body that is copied for the audit log as it is read.
struct TeeBody {
    body: Body,
    copy: Arc<Mutex<Bounded>>,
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
        assert_eq!(captured.json(false).unwrap().unwrap().get(), json);
    }

    #[tokio::test]
    async fn a_body_passes_unchanged_and_is_recorded_as_one_line_of_json() {
        let long = format!("\"{}\"", "x".repeat(MAX_RECORDED));
        let managed = r#"{"metadata":{"managedFields":[]}}"#;
        let list = format!(r#"{{"items":[{managed}],"rows":[{{"object":{managed}}}]}}"#);
        let bare = r#"{"items":[{"metadata":{}}],"rows":[{"object":{"metadata":{}}}]}"#;
        #[rustfmt::skip]
        let cases = [
            ("application/json", "{\n\"a\": 1\n}", Ok(Some(r#"{"a":1}"#))),
            ("application/apply-patch+yaml; charset=utf-8", "a: 1\n", Ok(Some(r#"{"a":1}"#))),
            ("application/json", managed, Ok(Some(r#"{"metadata":{}}"#))),
            ("application/json", &list, Ok(Some(bare))),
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
                let json = captured.json(true);
                let json = json.as_ref().map(|json| json.as_deref().map(RawValue::get));
                assert_eq!(json, expected, "{media_type}");
            }
        }
    }
}
