//! Sends a pod's log or a watch as WebSocket messages, if the client requests that upgrade.
//! Upstream: streaming/pkg/httpstream/wsstream, and `HandleWS` in
//! apiserver/pkg/endpoints/handlers/watch.go.

use crate::connection::body::{Body, BoxError, empty};
use crate::connection::outbox::{Client, Outbox};
use crate::connection::spawn;
use crate::connection::streams::StreamSlot;
use crate::outbound::kubelet::wants_upgrade;
use base64::Engine as _;
use bytes::{Bytes, BytesMut};
use caravel_api::ApiError;
use caravel_auth::authn::TOKEN_PROTOCOL;
use futures::{SinkExt, StreamExt};
use http::{Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";
/// The time limit of the opening and of the closing handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a client's message. It is small, because the client sends no data.
const INCOMING_MAX: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Log,
    Watch,
}

/// How the stream is split into messages.
#[derive(Clone, Copy)]
enum Framing {
    Binary,
    Base64,
    /// A text message for each JSON event.
    Lines,
    /// A binary message for each protobuf event, without its length prefix.
    Prefixed,
}

impl Framing {
    /// Takes the next whole message from the start of `data`.
    fn next(self, data: &mut BytesMut) -> Result<Option<Message>, BoxError> {
        Ok(match self {
            _ if data.is_empty() => None,
            Self::Binary => Some(Message::Binary(data.split().freeze())),
            Self::Base64 => Some(Message::text(
                base64::engine::general_purpose::STANDARD.encode(data.split()),
            )),
            Self::Lines => match data.iter().position(|byte| *byte == b'\n') {
                Some(end) => Some(Message::Text(data.split_to(end + 1).try_into()?)),
                None => None,
            },
            Self::Prefixed => {
                let end = data
                    .first_chunk()
                    .map(|prefix| 4 + u32::from_be_bytes(*prefix) as usize);
                let end = end.filter(|end| *end <= data.len());
                end.map(|end| Message::Binary(data.split_to(end).freeze().slice(4..)))
            }
        })
    }
}

/// Upgrades to WebSocket and sends `stream` as messages, if the request is a WebSocket handshake.
/// Otherwise returns `stream` unchanged.
pub(crate) fn offer(
    outbox: &Arc<Outbox>,
    mut stream: Response<Body>,
    mut request: Request<Body>,
    content: Content,
) -> Result<Response<Body>, ApiError> {
    let headers = request.headers();
    let upgrade = headers
        .get(header::UPGRADE)
        .filter(|_| wants_upgrade(headers));
    if !upgrade.is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        return Ok(stream);
    }
    let key = headers
        .get(header::SEC_WEBSOCKET_KEY)
        .ok_or_else(|| ApiError::bad_request("the header Sec-WebSocket-Key is missing"))?;
    let mut response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(
            header::SEC_WEBSOCKET_ACCEPT,
            derive_accept_key(key.as_bytes()),
        );
    // A browser sends its bearer token as a subprotocol, which must not be chosen. A watch accepts
    // any other subprotocol, and a log only the two that upstream defines.
    let offered = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let offered: Vec<_> = offered
        .flat_map(|list| list.to_str().unwrap_or_default().split(','))
        .map(str::trim)
        .filter(|protocol| !protocol.is_empty() && !protocol.starts_with(TOKEN_PROTOCOL))
        .collect();
    let chosen = offered
        .iter()
        .find(|protocol| content == Content::Watch || [BINARY, BASE64].contains(protocol));
    match chosen {
        Some(protocol) => response = response.header(header::SEC_WEBSOCKET_PROTOCOL, *protocol),
        None if offered.is_empty() => {}
        None => {
            return Err(ApiError::bad_request(format!(
                "none of the requested protocols is supported; use {BINARY} or {BASE64}"
            )));
        }
    }
    let is_json = (stream.headers().get(header::CONTENT_TYPE))
        .is_some_and(|media_type| media_type.as_bytes().starts_with(b"application/json"));
    let framing = match content {
        Content::Log if chosen == Some(&BASE64) => Framing::Base64,
        Content::Log => Framing::Binary,
        Content::Watch if is_json => Framing::Lines,
        Content::Watch => Framing::Prefixed,
    };
    let client = hyper::upgrade::on(&mut request);
    // The stream still passes through the `outbox`, which limits the unread bytes of slow clients.
    // The `slot` counts the stream towards the limit on open streams, and `reader.close` aborts the
    // stream.
    let slot = request.extensions_mut().remove::<StreamSlot>();
    let mut reader = Client::new(Default::default());
    if let Some(slot) = &slot {
        reader.close = slot.abort.clone();
        stream.extensions_mut().insert(slot.holder.clone());
    }
    let stream = outbox
        .send(stream, &reader, reader.close.clone())?
        .into_body();
    spawn::drive(async move {
        let _slot = slot;
        let sent = reader
            .close
            .run_until_cancelled(send(stream, client, framing));
        if let Some(Err(error)) = sent.await {
            tracing::debug!(%error, "a WebSocket failed");
        }
    });
    response.body(empty()).map_err(ApiError::internal)
}

/// Sends messages until the stream ends or the client disconnects.
async fn send(mut stream: Body, client: OnUpgrade, framing: Framing) -> Result<(), BoxError> {
    let client = TokioIo::new(timeout(HANDSHAKE_TIMEOUT, client).await??);
    let config = WebSocketConfig::default()
        .read_buffer_size(INCOMING_MAX)
        .max_frame_size(Some(INCOMING_MAX))
        .max_message_size(Some(INCOMING_MAX));
    let mut socket = WebSocketStream::from_raw_socket(client, Role::Server, Some(config)).await;
    // Upstream begins a log with an empty message, and clients skip it.
    match framing {
        Framing::Binary => socket.send(Message::Binary(Bytes::new())).await?,
        Framing::Base64 => socket.send(Message::text("")).await?,
        Framing::Lines | Framing::Prefixed => {}
    }
    let mut data = BytesMut::new();
    loop {
        tokio::select! {
            frame = stream.frame() => match frame.transpose()? {
                Some(frame) => data.extend_from_slice(&frame.into_data().unwrap_or_default()),
                None => return Ok(timeout(HANDSHAKE_TIMEOUT, socket.close(None)).await??),
            },
            received = socket.next() => if received.transpose()?.is_none() {
                return Ok(());
            },
        }
        while let Some(message) = framing.next(&mut data)? {
            socket.feed(message).await?;
        }
        socket.flush().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_whole_event() {
        // Each case has the framing, the input, the expected messages, and the number of bytes
        // left.
        for (framing, stream, expected, rest) in [
            (
                Framing::Lines,
                &b"{}\n[]\n{"[..],
                [&b"{}\n"[..], b"[]\n"],
                1,
            ),
            (
                Framing::Prefixed,
                b"\0\0\0\x02ab\0\0\0\x01c\0\0\0\x02d",
                [b"ab", b"c"],
                5,
            ),
        ] {
            let mut data = BytesMut::from(stream);
            let messages = std::iter::from_fn(|| framing.next(&mut data).unwrap());
            assert_eq!(
                messages.map(Message::into_data).collect::<Vec<_>>(),
                expected
            );
            assert_eq!(data.len(), rest);
        }
    }
}
