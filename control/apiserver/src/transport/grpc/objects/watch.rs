//! Relays an HTTP watch as a gRPC stream. Each event carries the resourceVersion to resume from,
//! and the stream's final status says why the watch ended.
//!
//! `splice::find` returns the raw JSON at a path, without decoding the rest.

use crate::connection::body::Body;
use crate::filters::stack::Stack;
use crate::transport::grpc::call::{Call, decode};
use crate::transport::grpc::status::{self, Failure};
use crate::transport::grpc::url::{Url, flag, number};
use bytes::BytesMut;
use caravel_api::ApiError;
use caravel_codec::splice;
use caravel_rpc::cluster::v1::{WatchObjectsRequest, WatchObjectsResponse};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use http_body_util::BodyExt as _;
use tonic::Status;

/// The maximum length of a line in a watch: the largest object, with its event envelope.
const MAX_LINE_BYTES: usize = 8 << 20;
const VERSION: [&str; 2] = ["metadata", "resourceVersion"];
const INITIAL_EVENTS_END: [&str; 3] = ["metadata", "annotations", "k8s.io/initial-events-end"];

type Event = Result<WatchObjectsResponse, Status>;

pub(super) async fn watch(
    call: &Call,
    request: WatchObjectsRequest,
) -> Result<BoxStream<'static, Event>, Status> {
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
    let body = call.open(url).await?.into_body();
    // With an empty or zero resourceVersion, the watch also begins with initial events.
    let is_version_zero = request.resource_version.bytes().all(|digit| digit == b'0');
    let is_resumable = !request.send_initial_events && !is_version_zero;
    let events = relay(body, is_resumable);
    let stack = call.stack.clone();
    // This stream of at most one error is evaluated only after the events have ended.
    let end = stream::iter([()]).filter_map(move |()| {
        std::future::ready(interruption(&stack).map(|error| Err(status::of(&error))))
    });
    Ok(events.chain(end).boxed())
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

fn relay(body: Body, is_resumable: bool) -> impl Stream<Item = Event> + Send {
    let relay = Relay {
        body,
        buffer: BytesMut::new(),
        scanned: 0,
        is_resumable,
    };
    stream::try_unfold(relay, |mut relay| async move {
        let event = relay.next().await?;
        Ok::<_, Status>(event.map(|event| (event, relay)))
    })
}

struct Relay {
    body: Body,
    buffer: BytesMut,
    /// The number of bytes at the start of `buffer` that are known to contain no newline.
    scanned: usize,
    /// Whether events carry a resourceVersion to resume from. It is false while initial events may
    /// be arriving: resuming from one of those would skip the remaining objects.
    is_resumable: bool,
}

impl Relay {
    async fn next(&mut self) -> Result<Option<WatchObjectsResponse>, Status> {
        loop {
            while let Some(at) = memchr::memchr(b'\n', &self.buffer[self.scanned..]) {
                let line = self.buffer.split_to(self.scanned + at + 1);
                self.scanned = 0;
                if !line.trim_ascii().is_empty() {
                    return self.event(&line).map(Some);
                }
            }
            self.scanned = self.buffer.len();
            if self.buffer.len() > MAX_LINE_BYTES {
                return Err(Status::internal("an event is too long"));
            }
            let Some(frame) = self.body.frame().await else {
                return Ok(None);
            };
            let frame = frame.map_err(|error| Status::unavailable(error.to_string()))?;
            if let Some(data) = frame.data_ref() {
                self.buffer.extend_from_slice(data);
            }
        }
    }

    fn event(&mut self, line: &[u8]) -> Event {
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
        Ok(WatchObjectsResponse {
            r#type: kind,
            object: object.to_vec(),
            resource_version,
            initial_events_end: is_bookmark && splice::find(object, &INITIAL_EVENTS_END).is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::body::BoxError;
    use bytes::Bytes;
    use http_body::Frame;

    const LINES: &str = r#"{"type":"ADDED","object":{"metadata":{"resourceVersion":"7"}}}
{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"8","annotations":{"k8s.io/initial-events-end":"true"}}}}

{"object":{"metadata":{"resourceVersion":"9"}},"type":"MODIFIED"}
{"type":"ERROR","object":{"code":410,"message":"too old"}}
{"type":"ADDED","object":{}}
"#;

    #[tokio::test]
    async fn a_watch_is_split_into_its_events() {
        // The columns are the size of the body's chunks, whether the watch begins as resumable, and
        // the expected resourceVersion of the first event.
        for (size, is_resumable, first) in [(1, false, ""), (50, true, "7"), (1000, false, "")] {
            let pieces = LINES.as_bytes().chunks(size).map(Bytes::from_static);
            let frames = stream::iter(pieces.map(|piece| Ok::<_, BoxError>(Frame::data(piece))));
            let body = http_body_util::StreamBody::new(frames).boxed_unsync();
            let events = relay(body, is_resumable).map(|event| match event {
                Ok(event) => format!(
                    "{} {} {}",
                    event.r#type, event.resource_version, event.initial_events_end
                ),
                Err(status) => format!("{:?} {}", status.code(), status.message()),
            });
            let events: Vec<String> = events.collect().await;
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
