//! A benchmark's watch, on a connection of its own. An event's time of arrival is recorded before
//! the event is decoded, so that the time excludes the decoding.

use std::time::Instant;

use anyhow::{Context as _, Result};
use bytes::BytesMut;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;

use super::connection::Connection;
use super::objects::Event;
use super::requests::{JSON, Request};
use crate::endpoint::Endpoint;

pub struct Watch {
    _connection: Connection,
    body: Incoming,
    buffer: BytesMut,
    last_arrival: Instant,
}

impl Watch {
    pub async fn open(endpoint: &Endpoint, collection: &str, query: &str) -> Result<Self> {
        let mut connection = Connection::open(endpoint).await?;
        let path = format!("{collection}?watch=true&{query}");
        let body = connection.send(&Request::get(&path), JSON).await?;
        Ok(Self {
            _connection: connection,
            body,
            buffer: BytesMut::new(),
            last_arrival: Instant::now(),
        })
    }

    /// Skips to the next event that is `wanted`, and returns it with its time of arrival. The end
    /// of the watch is an error.
    pub async fn until(&mut self, wanted: fn(&Event) -> bool) -> Result<(Event, Instant)> {
        loop {
            while let Some(event) = take_event(&mut self.buffer)? {
                if wanted(&event) {
                    return Ok((event, self.last_arrival));
                }
            }
            let received = self.body.frame().await.context("the watch ended early")?;
            let frame = received?;
            self.last_arrival = Instant::now();
            self.buffer
                .extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }
}

fn take_event(buffer: &mut BytesMut) -> Result<Option<Event>> {
    let Some(end) = memchr::memchr(b'\n', &buffer[..]) else {
        return Ok(None);
    };
    let line = buffer.split_to(end + 1);
    let event: Event = serde_json::from_slice(&line)
        .with_context(|| format!("the watch sent {}", String::from_utf8_lossy(&line[..end])))?;
    Ok(Some(event))
}

#[cfg(test)]
mod tests {
    use super::take_event;
    use bytes::BytesMut;

    #[test]
    fn events_are_decoded_however_the_stream_is_split() {
        let stream = br#"{"type":"ADDED","object":{"spec":{}}}
{"type":"MODIFIED","object":{"spec":{"nodeName":"a"}}}
"#;
        for size in 1..=stream.len() {
            let mut buffer = BytesMut::new();
            let mut bound = Vec::new();
            for chunk in stream.chunks(size) {
                buffer.extend_from_slice(chunk);
                while let Some(event) = take_event(&mut buffer).unwrap() {
                    bound.push(event.object.is_bound());
                }
            }
            assert_eq!(bound, [false, true], "chunks of {size}");
        }
    }

    #[test]
    fn an_error_event_fails_the_watch() {
        let mut buffer =
            BytesMut::from("{\"type\":\"ERROR\",\"object\":{\"reason\":\"Expired\"}}\n");
        assert!(take_event(&mut buffer).is_err_and(|error| error.to_string().contains("Expired")));
    }
}
