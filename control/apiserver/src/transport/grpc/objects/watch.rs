//! Relays an HTTP watch as a gRPC stream. Each event carries the resourceVersion to resume from,
//! and the stream's final status says why the watch ended.
//!
//! The messages are encoded here, because tonic's encoder would copy each event into a buffer that
//! never shrinks. `splice::find` returns the raw JSON at a path, without decoding the rest.

use crate::connection::body::{Body, BoxError};
use crate::filters::stack::Stack;
use crate::transport::grpc::call::{Call, decode};
use crate::transport::grpc::status::{self, Failure};
use crate::transport::grpc::url::{Url, flag, number};
use bytes::{BufMut as _, Bytes};
use caravel_api::ApiError;
use caravel_codec::splice;
use caravel_rpc::cluster::v1::{WatchObjectsRequest, WatchObjectsResponse};
use futures::stream;
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use std::collections::VecDeque;
use tonic::Status;

/// A larger object is sent as a slice of the HTTP watch's frame, which other watches may share.
/// Smaller ones are copied, so that one write carries many.
const MAX_COPIED_BYTES: usize = 32 << 10;
/// The number of the field `WatchObjectsResponse.object`.
const OBJECT_FIELD: u32 = 2;
/// The maximum length of a line in a watch: the largest object, with its event envelope.
const MAX_LINE_BYTES: usize = 8 << 20;
const VERSION: [&str; 2] = ["metadata", "resourceVersion"];
const INITIAL_EVENTS_END: [&str; 3] = ["metadata", "annotations", "k8s.io/initial-events-end"];

/// Starts the watch, and makes its events the response of `call`.
pub(super) async fn watch(call: &Call, request: WatchObjectsRequest) -> Result<(), Status> {
    let version_match = if request.send_initial_events {
        "NotOlderThan"
    } else {
        ""
    };
    let url = Url::collection(request.resource.as_ref(), &request.namespace)?.query(&[
        ("watch", "true"),
        ("allowWatchBookmarks", "true"),
        ("labelSelector", &request.label_selector),
        ("fieldSelector", &request.field_selector),
        ("resourceVersion", &request.resource_version),
        ("timeoutSeconds", &number(request.timeout_seconds)),
        ("sendInitialEvents", flag(request.send_initial_events)),
        ("resourceVersionMatch", version_match),
    ])?;
    let response = call.open(url).await?;
    // With an empty or zero resourceVersion, the watch also begins with initial events.
    let is_version_zero = request.resource_version.bytes().all(|digit| digit == b'0');
    let is_resumable = !request.send_initial_events && !is_version_zero;
    let stack = call.stack.clone();
    let end =
        move || interruption(&stack).map_or_else(|| Status::ok(""), |error| status::of(&error));
    call.respond_with_frames(response.map(|body| relay(body, is_resumable, end)));
    Ok(())
}

/// The error to end the stream with, if this server can no longer serve watches. An interrupted
/// HTTP watch ends exactly like one that has timed out, so the reason must be read from the
/// server's state.
fn interruption(stack: &Stack) -> Option<ApiError> {
    let is_shutting_down = stack.router.watches.shutting_down.is_cancelled();
    let (reason, message) = if is_shutting_down {
        ("ServerStopping", "this server is shutting down")
    } else if !*stack.store.contact().borrow() {
        (
            "NoQuorum",
            "this server cannot reach a majority of the servers",
        )
    } else {
        return None;
    };
    let message = format!("{message}; resume the watch on another server");
    Some(ApiError::new(503, reason, message))
}

/// Turns the body of an HTTP watch into gRPC messages and trailers. `end` gives the status after the
/// last event.
fn relay(body: Body, is_resumable: bool, end: impl FnOnce() -> Status + Send + 'static) -> Body {
    let relay = Relay {
        body,
        partial_line: Vec::new(),
        ready: VecDeque::new(),
        copied: Vec::new(),
        failure: None,
        is_resumable,
    };
    let frames = stream::unfold(Some((relay, end)), |state| async move {
        let (mut relay, end) = state?;
        if let Some(data) = relay.next().await {
            return Some((Ok::<_, BoxError>(Frame::data(data)), Some((relay, end))));
        }
        let mut trailers = HeaderMap::new();
        // A percent-encoded message is always a valid header.
        let _ = relay
            .failure
            .map_or_else(end, |failure| *failure)
            .add_header(&mut trailers);
        status::limit_message(&mut trailers);
        Some((Ok(Frame::trailers(trailers)), None))
    });
    StreamBody::new(frames).boxed_unsync()
}

/// An idle relay holds no buffer, because each is handed on with its content.
struct Relay {
    body: Body,
    /// The start of a line that the body's last frame did not finish, as an aggregated API may send.
    partial_line: Vec<u8>,
    /// The encoded bytes that are not sent yet, and those that follow them.
    ready: VecDeque<Bytes>,
    copied: Vec<u8>,
    /// The error that ends the stream after the bytes in `ready`.
    failure: Option<Box<Status>>,
    /// Whether events carry a resourceVersion to resume from. It is false while initial events may
    /// be arriving: resuming from one of those would skip the remaining objects.
    is_resumable: bool,
}

impl Relay {
    /// The next bytes to send, or `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        while self.ready.is_empty() && self.failure.is_none() {
            let encoded = match self.body.frame().await? {
                Ok(frame) => self.encode_lines(frame.into_data().unwrap_or_default()),
                Err(error) => Err(Status::unavailable(error.to_string())),
            };
            self.failure = encoded.err().map(Box::new);
            self.finish_copied();
        }
        self.ready.pop_front()
    }

    fn encode_lines(&mut self, mut data: Bytes) -> Result<(), Status> {
        while let Some(newline) = memchr::memchr(b'\n', &data) {
            let mut line = data.split_to(newline + 1);
            if !self.partial_line.is_empty() {
                self.partial_line.extend_from_slice(&line);
                line = std::mem::take(&mut self.partial_line).into();
            }
            if !line.trim_ascii().is_empty() {
                let (fields, object) = self.event(&line)?;
                self.encode(&fields, line.slice_ref(object));
            }
        }
        if self.partial_line.len() + data.len() > MAX_LINE_BYTES {
            return Err(Status::internal("an event is too long"));
        }
        self.partial_line.extend_from_slice(&data);
        Ok(())
    }

    /// Queues one message with gRPC's prefix. The object comes last, after the other `fields`.
    fn encode(&mut self, fields: &WatchObjectsResponse, object: Bytes) {
        let mut head = fields.encode_to_vec();
        encode_key(OBJECT_FIELD, WireType::LengthDelimited, &mut head);
        encode_varint(object.len() as u64, &mut head);
        let uncompressed = 0;
        self.copied.put_u8(uncompressed);
        self.copied
            .put_uint((head.len() + object.len()) as u64, size_of::<u32>());
        self.copied.put_slice(&head);
        if object.len() <= MAX_COPIED_BYTES {
            self.copied.put_slice(&object);
        } else {
            self.finish_copied();
            self.ready.push_back(object);
        }
    }

    fn finish_copied(&mut self) {
        if !self.copied.is_empty() {
            self.ready
                .push_back(std::mem::take(&mut self.copied).into());
        }
    }

    /// Returns the message of an event without its object, and the object.
    fn event<'a>(&mut self, line: &'a [u8]) -> Result<(WatchObjectsResponse, &'a [u8]), Status> {
        let incomplete = || Status::internal("an event has no type or no object");
        let kind = splice::find(line, &["type"]).ok_or_else(incomplete)?;
        let object = splice::find(line, &["object"]).ok_or_else(incomplete)?;
        let kind: String = decode(kind)?;
        if kind == "ERROR" {
            return Err(Failure::of_event(decode(object)?).into_status());
        }
        let is_bookmark = kind == "BOOKMARK";
        self.is_resumable |= is_bookmark;
        let resource_version = match splice::find(object, &VERSION) {
            Some(version) if self.is_resumable => decode(version)?,
            _ => String::new(),
        };
        let fields = WatchObjectsResponse {
            r#type: kind,
            object: Vec::new(),
            resource_version,
            initial_events_end: is_bookmark && splice::find(object, &INITIAL_EVENTS_END).is_some(),
        };
        Ok((fields, object))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Buf as _;

    const LINES: &str = r#"{"type":"ADDED","object":{"metadata":{"resourceVersion":"7"}}}
{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"8","annotations":{"k8s.io/initial-events-end":"true"}}}}

{"object":{"metadata":{"resourceVersion":"9"}},"type":"MODIFIED"}
{"type":"ERROR","object":{"code":410,"message":"too old"}}
{"type":"ADDED","object":{}}
"#;

    fn messages(mut sent: Bytes) -> impl Iterator<Item = WatchObjectsResponse> {
        std::iter::from_fn(move || {
            assert_eq!(sent.try_get_u8().ok()?, 0);
            let length = sent.get_u32() as usize;
            Some(WatchObjectsResponse::decode(sent.split_to(length)).unwrap())
        })
    }

    #[tokio::test]
    async fn a_grpc_watch_neither_copies_nor_keeps_a_large_event() {
        use futures::{FutureExt as _, StreamExt as _};
        let object = format!(r#"{{"data":"{}"}}"#, "x".repeat(900_000));
        let line = Bytes::from(format!("{{\"type\":\"ADDED\",\"object\":{object}}}\n"));
        let frames = stream::iter([Ok::<_, BoxError>(Frame::data(line.clone()))]);
        let idle_afterwards = StreamBody::new(frames.chain(stream::pending())).boxed_unsync();
        let mut body = relay(idle_afterwards, true, || Status::ok(""));
        let mut next = || body.frame().now_or_never()??.unwrap().into_data().ok();
        let sent = Vec::from_iter(std::iter::from_fn(&mut next));
        assert!(line.as_ptr_range().contains(&sent[1].as_ptr()));
        let event = messages(sent.concat().into()).next().unwrap();
        assert_eq!(event.object, object.as_bytes());
        drop(sent);
        assert!(line.is_unique());
    }

    #[tokio::test]
    async fn a_watch_is_split_into_its_events() {
        // The columns are the size of the body's chunks, whether the watch begins as resumable, and
        // the expected resourceVersion of the first event.
        for (size, is_resumable, first) in [(1, false, ""), (50, true, "7"), (1000, false, "")] {
            let pieces = LINES.as_bytes().chunks(size).map(Bytes::from_static);
            let frames = stream::iter(pieces.map(|piece| Ok::<_, BoxError>(Frame::data(piece))));
            let body = http_body_util::StreamBody::new(frames).boxed_unsync();
            let sent = relay(body, is_resumable, || Status::ok(""))
                .collect()
                .await
                .unwrap();
            let status = Status::from_header_map(sent.trailers().unwrap()).unwrap();
            let mut events = Vec::from_iter(messages(sent.to_bytes()).map(|event| {
                format!(
                    "{} {} {}",
                    event.r#type, event.resource_version, event.initial_events_end
                )
            }));
            events.push(format!("{:?} {}", status.code(), status.message()));
            let first = format!("ADDED {first} false");
            let expected = [
                first.as_str(),
                "BOOKMARK 8 true",
                "MODIFIED 9 false",
                "OutOfRange too old",
            ];
            assert_eq!(events, expected);
        }
    }
}
