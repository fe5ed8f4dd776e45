//! Sends a pod's log or a watch as WebSocket messages, if the client requests that upgrade.
//! Upstream: streaming/pkg/httpstream/wsstream, and `HandleWS` in
//! apiserver/pkg/endpoints/handlers/watch.go.

use crate::connection::body::{Body, BoxError, empty};
use crate::connection::outbox::{Connection, Outbox, Seat};
use crate::connection::spawn;
use crate::connection::streams::StreamSlot;
use crate::outbound::kubelet::wants_upgrade;
use base64::Engine as _;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_auth::authn::TOKEN_PROTOCOL;
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_util::sync::CancellationToken;

const BINARY: &str = "binary.k8s.io";
const BASE64: &str = "base64.binary.k8s.io";
/// The time limit of the opening and of the closing handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a client's message. It is small, because the client sends no data.
const INCOMING_MAX: usize = 4096;
/// The size of the big-endian length that precedes each protobuf event.
const PREFIX_BYTES: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Log,
    Watch,
}

/// How a response body is split into messages.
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
    /// Takes the pieces of the next whole message from the start of `unsent`, if there is one.
    fn take_message(self, unsent: &mut VecDeque<Bytes>) -> Option<Vec<Bytes>> {
        match self {
            Self::Binary => Some(vec![unsent.pop_front()?]),
            Self::Base64 => {
                let text = base64::engine::general_purpose::STANDARD.encode(unsent.pop_front()?);
                Some(vec![text.into()])
            }
            Self::Lines => {
                let mut pieces = unsent.iter().enumerate();
                let (last, newline) = pieces
                    .find_map(|(index, piece)| Some((index, memchr::memchr(b'\n', piece)?)))?;
                let before: usize = unsent.range(..last).map(Bytes::len).sum();
                Some(take(unsent, before + newline + 1))
            }
            Self::Prefixed => {
                let mut bytes = unsent.iter().flatten().copied();
                let prefix = [bytes.next()?, bytes.next()?, bytes.next()?, bytes.next()?];
                let length = u32::from_be_bytes(prefix) as usize;
                if unsent.iter().map(Bytes::len).sum::<usize>() < PREFIX_BYTES + length {
                    return None;
                }
                take(unsent, PREFIX_BYTES);
                Some(take(unsent, length))
            }
        }
    }

    /// Writes the whole messages in `unsent`. tungstenite would copy each into a buffer that never
    /// shrinks. The pieces instead stay charged to the outbox until they are written.
    async fn write_messages(
        self,
        unsent: &mut VecDeque<Bytes>,
        connection: impl AsyncWrite + Unpin,
    ) -> Result<(), BoxError> {
        let header = FrameHeader {
            opcode: OpCode::Data(match self {
                Self::Binary | Self::Prefixed => Data::Binary,
                Self::Base64 | Self::Lines => Data::Text,
            }),
            ..FrameHeader::default()
        };
        let mut connection = BufWriter::new(connection);
        while let Some(pieces) = self.take_message(unsent) {
            let mut head = Vec::new();
            header.format(
                pieces.iter().map(|piece| piece.len() as u64).sum(),
                &mut head,
            )?;
            connection.write_all(&head).await?;
            for piece in pieces {
                connection.write_all(&piece).await?;
            }
        }
        Ok(connection.flush().await?)
    }
}

/// Takes the first `length` bytes of `unsent`, without copying them.
fn take(unsent: &mut VecDeque<Bytes>, mut length: usize) -> Vec<Bytes> {
    let mut taken = Vec::new();
    while length > 0
        && let Some(mut piece) = unsent.pop_front()
    {
        if piece.len() > length {
            unsent.push_front(piece.split_off(length));
        }
        length -= piece.len();
        taken.push(piece);
    }
    taken
}

/// Upgrades to WebSocket and sends the body of `response` as messages, if the request is a
/// WebSocket handshake. Otherwise returns `response` unchanged.
pub(crate) fn offer(
    outbox: &Arc<Outbox>,
    response: Response<Body>,
    mut request: Request<Body>,
    content: Content,
) -> Result<Response<Body>, ApiError> {
    let headers = request.headers();
    if !wants_websocket(headers) {
        return Ok(response);
    }
    let key = headers
        .get(header::SEC_WEBSOCKET_KEY)
        .ok_or_else(|| ApiError::bad_request("the header Sec-WebSocket-Key is missing"))?;
    let mut handshake = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(
            header::SEC_WEBSOCKET_ACCEPT,
            derive_accept_key(key.as_bytes()),
        );
    let subprotocol = choose_subprotocol(headers, content)?;
    if let Some(subprotocol) = subprotocol {
        handshake = handshake.header(header::SEC_WEBSOCKET_PROTOCOL, subprotocol);
    }
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_json =
        content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/json"));
    let framing = match content {
        Content::Log if subprotocol == Some(BASE64) => Framing::Base64,
        Content::Log => Framing::Binary,
        Content::Watch if is_json => Framing::Lines,
        Content::Watch => Framing::Prefixed,
    };
    // The filter that admitted a watch puts its permit into the seat of the response that it gets.
    if let Some(seat) = response.extensions().get::<Seat>() {
        handshake = handshake.extension(seat.clone());
    }
    spawn_sender(outbox, response, &mut request, framing)?;
    handshake.body(empty()).map_err(ApiError::internal)
}

fn wants_websocket(headers: &HeaderMap) -> bool {
    let Some(protocol) = headers.get(header::UPGRADE) else {
        return false;
    };
    wants_upgrade(headers) && protocol.as_bytes().eq_ignore_ascii_case(b"websocket")
}

/// Chooses one of the subprotocols that the client offers. Returns `None` if it offers none.
fn choose_subprotocol(headers: &HeaderMap, content: Content) -> Result<Option<&str>, ApiError> {
    let lists = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    // A browser sends its bearer token as a subprotocol, which must not be chosen.
    let offered: Vec<&str> = lists
        .flat_map(|list| list.to_str().unwrap_or_default().split(','))
        .map(str::trim)
        .filter(|protocol| !protocol.is_empty() && !protocol.starts_with(TOKEN_PROTOCOL))
        .collect();
    if offered.is_empty() {
        return Ok(None);
    }
    for protocol in offered {
        // A watch accepts any subprotocol, and a log only the two that upstream defines.
        if content == Content::Watch || protocol == BINARY || protocol == BASE64 {
            return Ok(Some(protocol));
        }
    }
    Err(ApiError::bad_request(format!(
        "none of the requested protocols is supported; use {BINARY} or {BASE64}"
    )))
}

/// Spawns the task that sends the body of `response` once the connection has been upgraded.
fn spawn_sender(
    outbox: &Arc<Outbox>,
    mut response: Response<Body>,
    request: &mut Request<Body>,
    framing: Framing,
) -> Result<(), ApiError> {
    let upgrade = hyper::upgrade::on(&mut *request);
    // The slot counts towards the limit on open streams. Revoking it closes the WebSocket.
    let slot = request.extensions_mut().remove::<StreamSlot>();
    // Cancelling `connection.close` ends the sending. The slot's `holder` is the request's user.
    let mut connection = Connection::new(CancellationToken::new());
    if let Some(slot) = &slot {
        connection.close = slot.abort.clone();
        response.extensions_mut().insert(slot.holder.clone());
    }
    // The body passes through the outbox, which limits the unread bytes of slow clients.
    let body = outbox
        .send(response, &connection, connection.close.clone())?
        .into_body();
    spawn::drive(async move {
        let _held_slot = slot;
        let sending = connection
            .close
            .run_until_cancelled(send(body, upgrade, framing));
        if let Some(Err(error)) = sending.await {
            tracing::debug!(%error, "a WebSocket failed");
        }
    });
    Ok(())
}

/// Sends messages until `body` ends or the client disconnects.
async fn send(mut body: Body, upgrade: OnUpgrade, framing: Framing) -> Result<(), BoxError> {
    let connection = TokioIo::new(timeout(HANDSHAKE_TIMEOUT, upgrade).await??);
    let config = WebSocketConfig::default()
        .read_buffer_size(INCOMING_MAX)
        .max_frame_size(Some(INCOMING_MAX))
        .max_message_size(Some(INCOMING_MAX));
    let mut socket = WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await;
    // Upstream begins a log with an empty message, and clients skip it.
    match framing {
        Framing::Binary => socket.send(Message::Binary(Bytes::new())).await?,
        Framing::Base64 => socket.send(Message::text("")).await?,
        Framing::Lines | Framing::Prefixed => {}
    }
    let mut unsent = VecDeque::new();
    loop {
        tokio::select! {
            frame = body.frame() => match frame.transpose()? {
                Some(frame) => unsent.extend(frame.into_data().ok().filter(|data| !data.is_empty())),
                None => return Ok(timeout(HANDSHAKE_TIMEOUT, socket.close(None)).await??),
            },
            received = socket.next() => match received {
                // The client's messages are ignored.
                Some(Ok(_)) => {}
                Some(Err(error)) => return Err(error.into()),
                // The client has disconnected.
                None => return Ok(()),
            },
        }
        // Finish any reply to a ping first.
        socket.flush().await?;
        framing
            .write_messages(&mut unsent, socket.get_mut())
            .await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_whole_event() {
        // Each input has two whole events, and the start of a third.
        for (framing, input, expected, bytes_left) in [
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
            for size in [1, 3, 100] {
                let mut unsent = input.chunks(size).map(Bytes::from_static).collect();
                let messages = std::iter::from_fn(|| framing.take_message(&mut unsent));
                assert_eq!(
                    Vec::from_iter(messages.map(|pieces| pieces.concat())),
                    expected
                );
                assert_eq!(unsent.iter().flatten().count(), bytes_left);
            }
        }
    }

    #[tokio::test]
    async fn a_large_event_is_one_message_and_is_not_kept() {
        let event = Bytes::from("x".repeat(900_000) + "\n");
        let mut unsent = VecDeque::from([event.slice(..1000), event.slice(1000..)]);
        let mut written = Vec::new();
        Framing::Lines
            .write_messages(&mut unsent, &mut written)
            .await
            .unwrap();
        assert!(event.is_unique());
        let received = tokio::io::join(&written[..], tokio::io::sink());
        let mut client = WebSocketStream::from_raw_socket(received, Role::Client, None).await;
        let message = client.next().await.unwrap().unwrap();
        assert!(message.is_text() && message.into_data() == event);
    }
}
