//! Builds HTTP responses: JSON documents and their YAML and protobuf forms, error Statuses, warnings, and gzip compression.
//!
//! This module does not interpret objects. Tables and metadata-only responses are built in `shape`.

use crate::connection::body::{Body, BoxError, Footprint, full};
use crate::encoding::indent::indent;
use crate::request::negotiate::{Accepted, Encoding};
use bytes::Bytes;
use caravel_api::ApiError;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Responses larger than this are compressed if the client accepts gzip. The threshold is upstream's.
const GZIP_THRESHOLD_BYTES: u64 = 128 * 1024;
/// The number of bytes that are compressed before the task yields to other tasks.
const GZIP_SLICE: usize = 64 * 1024;
/// The memory of one compressor.
const GZIP_STATE_BYTES: usize = 320 * 1024;
const MAX_WARNINGS: usize = 32;
const MAX_WARNING_CHARS: usize = 1024;

/// The supported media types, which the errors 406 and 415 list.
pub(crate) const MEDIA_TYPES: &[&str] = &[
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
];

/// A response with a JSON document, converted to the accepted encoding.
pub(crate) fn document(status: StatusCode, json: Bytes, accepted: Accepted) -> Response<Body> {
    match accepted.encoding {
        Encoding::Json if accepted.pretty => {
            plain(status, "application/json", indent(&json).into())
        }
        Encoding::Json => plain(status, "application/json", json),
        Encoding::Protobuf => match caravel_protobuf::from_json(&json) {
            Ok(bytes) => plain(status, caravel_protobuf::MEDIA_TYPE, bytes.into()),
            // The document has no protobuf form, as with /version. Clients decode by the content type.
            Err(_) => plain(status, "application/json", json),
        },
        Encoding::Yaml => match yaml(&json) {
            Ok(text) => plain(status, "application/yaml", text.into()),
            Err(error) => self::error(
                &ApiError::internal(format!("write YAML: {error}")),
                Accepted::default(),
            ),
        },
    }
}

fn yaml(json: &[u8]) -> Result<String, BoxError> {
    let value: serde_json::Value = serde_json::from_slice(json)?;
    Ok(caravel_yaml::to_string(&value))
}

/// A response with a buffered body.
pub(crate) fn plain(
    status: StatusCode,
    content_type: &'static str,
    bytes: Bytes,
) -> Response<Body> {
    stream(status, content_type, full(bytes))
}

/// A response with a streamed body.
pub(crate) fn stream(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("no-cache, private"),
    );
    response
}

/// A response with the error's Status object. An unknown path gets plain text instead, as in
/// Kubernetes. client-go turns that text into a Status with details, and some kubectl commands,
/// such as `debug`, rely on those details.
pub(crate) fn error(error: &ApiError, accepted: Accepted) -> Response<Body> {
    if error.is_no_such_resource() {
        let mut response = plain(
            StatusCode::NOT_FOUND,
            "text/plain; charset=utf-8",
            Bytes::from_static(b"404 page not found\n"),
        );
        response.headers_mut().insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
        return response;
    }
    let status = StatusCode::from_u16(error.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let accepted = Accepted {
        pretty: false,
        ..accepted
    };
    let mut response = document(status, error.to_json().into(), accepted);
    if let Some(seconds) = error.retry_after_seconds() {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    if error.code == 401 {
        response.headers_mut().insert(
            header::WWW_AUTHENTICATE,
            HeaderValue::from_static("Bearer realm=\"caravel\""),
        );
    }
    response
}

/// Adds `Warning: 299 - "text"` headers, each text once.
pub(crate) fn warn(response: &mut Response<Body>, warnings: &[String]) {
    for text in warnings.iter().take(MAX_WARNINGS) {
        let mut quoted = String::with_capacity(text.len() + 10);
        quoted.push_str("299 - \"");
        for character in text.chars().take(MAX_WARNING_CHARS) {
            match character {
                '"' | '\\' => quoted.extend(['\\', character]),
                character if character.is_control() => quoted.push(' '),
                character => quoted.push(character),
            }
        }
        quoted.push('"');
        let is_repeated = (response.headers().get_all(header::WARNING).iter())
            .any(|sent| sent.as_bytes() == quoted.as_bytes());
        if !is_repeated && let Ok(value) = HeaderValue::from_bytes(quoted.as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
}

/// Returns the texts of a response's warnings. They are parsed as JSON strings, because [`warn`]
/// quotes them in the same way.
pub(crate) fn warnings(headers: &HeaderMap) -> Vec<String> {
    let values = headers.get_all(header::WARNING).iter();
    values
        .filter_map(|value| serde_json::from_slice(value.as_bytes().strip_prefix(b"299 - ")?).ok())
        .collect()
}

/// Compresses a response if it is large.
pub(crate) fn gzip(response: Response<Body>) -> Response<Body> {
    // The footprint describes the memory that the body holds: `retained` is the response's own, and
    // `pinned` is the size of the stored objects that it refers to.
    let mut footprint: Footprint = response.extensions().get().copied().unwrap_or_default();
    let size = response.body().size_hint().exact();
    // A streamed list has no known length, so the size of the stored objects in it is used.
    let large = size.unwrap_or(footprint.pinned as u64) > GZIP_THRESHOLD_BYTES;
    if !large || response.headers().contains_key(header::CONTENT_ENCODING) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    footprint.retained += GZIP_STATE_BYTES;
    parts.extensions.insert(footprint);
    parts.headers.remove(header::CONTENT_LENGTH);
    parts
        .headers
        .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts
        .headers
        .append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    let encoder = GzEncoder::new(Vec::with_capacity(32 * 1024), Compression::new(1));
    Response::from_parts(
        parts,
        Gzip {
            inner: body,
            encoder: Some(encoder),
            input: Bytes::new(),
            since_yield: 0,
        }
        .boxed_unsync(),
    )
}

/// A body that compresses `inner` in slices of at most [`GZIP_SLICE`] bytes.
struct Gzip {
    inner: Body,
    /// The compressor, or `None` once `inner` has ended.
    encoder: Option<GzEncoder<Vec<u8>>>,
    /// The part of the latest frame from `inner` that is not compressed yet.
    input: Bytes,
    /// The bytes compressed since the task last yielded.
    since_yield: usize,
}

impl http_body::Body for Gzip {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        loop {
            let Some(encoder) = this.encoder.as_mut() else {
                return Poll::Ready(None);
            };
            // Yield to other tasks, and ask to be polled again.
            if this.since_yield >= GZIP_SLICE {
                this.since_yield = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            // Finish the latest frame before fetching another.
            let frame = if this.input.is_empty() {
                ready!(Pin::new(&mut this.inner).poll_frame(cx))
            } else {
                Some(Ok(Frame::data(std::mem::take(&mut this.input))))
            };
            let out = match frame {
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                Some(Ok(frame)) => {
                    let Ok(mut data) = frame.into_data() else {
                        continue;
                    };
                    // Compress one slice now, and keep the rest of the frame for later.
                    this.input = data.split_off(data.len().min(GZIP_SLICE));
                    this.since_yield += data.len();
                    if let Err(error) = encoder.write_all(&data) {
                        return Poll::Ready(Some(Err(error.into())));
                    }
                    std::mem::take(encoder.get_mut())
                }
                // `inner` has ended, so send the compressor's remaining output.
                None => match this.encoder.take().map(GzEncoder::finish) {
                    Some(Ok(rest)) => rest,
                    Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                    None => return Poll::Ready(None),
                },
            };
            // The compressor buffers its input, so a slice may produce no output yet.
            if !out.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(out.into()))));
            }
        }
    }
}

/// A `text/plain` response.
pub(crate) fn text(status: StatusCode, text: impl Into<bytes::Bytes>) -> Response<Body> {
    let mut response = stream(status, "text/plain; charset=utf-8", full(text));
    response.headers_mut().insert(
        "x-content-type-options",
        http::HeaderValue::from_static("nosniff"),
    );
    response
}

/// The message of a `Status` object, or the whole body if it is not a Status.
pub(crate) fn status_message(body: &[u8]) -> String {
    #[derive(serde::Deserialize)]
    struct StatusBody {
        message: String,
    }
    match serde_json::from_slice::<StatusBody>(body) {
        Ok(status) => status.message,
        Err(_) => String::from_utf8_lossy(body).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[tokio::test]
    async fn large_responses_are_compressed() {
        let text = "abc".repeat(100_000);
        let response = gzip(plain(StatusCode::OK, "text/plain", text.clone().into()));
        assert_eq!(response.headers()["content-encoding"], "gzip");
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        let mut decompressed = String::new();
        flate2::read::GzDecoder::new(&bytes[..])
            .read_to_string(&mut decompressed)
            .unwrap();
        assert_eq!(decompressed, text);
        assert!(
            !gzip(plain(StatusCode::OK, "text/plain", "abc".into()))
                .headers()
                .contains_key("content-encoding")
        );
    }

    #[test]
    fn warnings_are_quoted() {
        let mut response = plain(StatusCode::OK, "text/plain", Bytes::new());
        warn(&mut response, &["unknown field \"spec.foo\"".to_owned()]);
        assert_eq!(
            response.headers()["warning"],
            "299 - \"unknown field \\\"spec.foo\\\"\""
        );
    }

    #[tokio::test]
    async fn json_is_converted_to_yaml() {
        let accepted = Accepted {
            encoding: Encoding::Yaml,
            ..Accepted::default()
        };
        let response = document(
            StatusCode::OK,
            Bytes::from_static(b"{\"a\":{\"b\":[1]}}"),
            accepted,
        );
        assert_eq!(
            response.into_body().collect().await.unwrap().to_bytes(),
            "a:\n  b:\n  - 1\n"
        );
    }
}
