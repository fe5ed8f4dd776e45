//! Serves the streams of exec and attach over a WebSocket. Every message begins with its channel's
//! number. Version 5 of the protocol adds a message that closes a channel. Upstream:
//! `k8s.io/apimachinery/pkg/util/httpstream/wsstream`, KEP-4006.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, Bytes, BytesMut};
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Mutex, mpsc, watch};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::{
    CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode,
};

use crate::command::{Channel, Outgoing, RemoteCommand, SendFuture, Size};
use crate::half_close::{self, HalfCloseTrigger};
use crate::{StreamError, StreamOptions, spawn};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// The size limit of a message. A larger one closes the connection.
pub(crate) const MAX_MESSAGE: usize = 4 * 1024 * 1024;

/// The server sends an unsolicited pong after this many bytes of output. client-go disconnects
/// after a minute without a pong, and the reply to a ping is queued behind all unread output. A
/// slow client therefore needs pongs in between that output.
const HEARTBEAT_BYTES: usize = 64 * 1024;

/// The features of the negotiated subprotocol.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dialect {
    pub base64: bool,
    /// Whether the client can close stdin with a message, as it can since version 5.
    pub close_signal: bool,
    /// Whether the error channel carries `Status` objects rather than text.
    pub status: bool,
}

pub(crate) async fn accept<S>(io: S) -> WebSocketStream<S>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let config = WebSocketConfig::default()
        .max_message_size(Some(MAX_MESSAGE))
        .max_frame_size(Some(MAX_MESSAGE));
    WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await
}

type Sink<S> = Arc<Mutex<SplitSink<WebSocketStream<S>, Message>>>;

struct OutgoingMessages<S> {
    sink: Sink<S>,
    base64: bool,
    /// The bytes of output so far.
    sent: AtomicUsize,
    /// Once set, makes the next flush shut down the connection's writing side.
    half_close: HalfCloseTrigger,
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Outgoing for OutgoingMessages<S> {
    fn send(&self, channel: Channel, bytes: Bytes) -> SendFuture {
        let (sink, base64) = (self.sink.clone(), self.base64);
        let before = self.sent.fetch_add(bytes.len(), Ordering::Relaxed);
        Box::pin(async move {
            let mut sink = sink.lock().await;
            if before % HEARTBEAT_BYTES + bytes.len() >= HEARTBEAT_BYTES {
                let pong = Message::Pong(Bytes::new());
                sink.feed(pong).await.map_err(|_| StreamError::Gone)?;
            }
            let message = encode(number(channel), &bytes, base64);
            sink.send(message).await.map_err(|_| StreamError::Gone)
        })
    }

    fn close(&self) -> SendFuture {
        let (sink, half_close) = (self.sink.clone(), self.half_close.clone());
        Box::pin(async move { close(&mut *sink.lock().await, &half_close).await })
    }
}

/// Sends the close frame, and shuts down the writing side. The caller must keep reading until the
/// client disconnects.
pub(crate) async fn close<S: AsyncRead + AsyncWrite + Unpin>(
    sink: &mut SplitSink<WebSocketStream<S>, Message>,
    half_close: &HalfCloseTrigger,
) -> Result<(), StreamError> {
    let normal = Message::Close(Some(CloseFrame {
        code: CloseCode::Normal,
        reason: "".into(),
    }));
    sink.send(normal).await.map_err(|_| StreamError::Gone)?;
    half_close.set();
    sink.flush().await.map_err(|_| StreamError::Gone)
}

fn number(channel: Channel) -> u8 {
    match channel {
        Channel::Stdout => STDOUT,
        Channel::Stderr => STDERR,
        Channel::Error => ERROR,
    }
}

pub(crate) fn encode(channel: u8, bytes: &[u8], base64: bool) -> Message {
    if base64 {
        return Message::text(format!("{channel}{}", STANDARD.encode(bytes)));
    }
    let mut message = BytesMut::with_capacity(bytes.len() + 1);
    message.put_u8(channel);
    message.put_slice(bytes);
    Message::Binary(message.freeze())
}

/// Returns a data message's channel number and payload.
pub(crate) fn decode(message: Message, base64: bool) -> Option<(u8, Bytes)> {
    let bytes = match message {
        Message::Binary(bytes) => bytes,
        Message::Text(text) => text.into(),
        _ => return None,
    };
    let channel = *bytes.first()?;
    let rest = bytes.slice(1..);
    if !base64 {
        return Some((channel, rest));
    }
    let digit = channel.checked_sub(b'0').filter(|digit| *digit < 10)?;
    Some((digit, STANDARD.decode(rest).ok()?.into()))
}

pub(crate) async fn open<S>(
    io: S,
    wanted: StreamOptions,
    dialect: Dialect,
) -> Result<RemoteCommand, StreamError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (io, half_close) = half_close::wrap(io);
    let (sink, stream) = accept(io).await.split();
    let sink = Arc::new(Mutex::new(sink));
    // An empty first message tells the client that the streams are ready.
    let first_channel = if wanted.stdout {
        STDOUT
    } else if wanted.stderr {
        STDERR
    } else {
        ERROR
    };
    sink.lock()
        .await
        .send(encode(first_channel, b"", dialect.base64))
        .await
        .map_err(|_| StreamError::Gone)?;
    let (stdin_sender, stdin) = mpsc::channel(64);
    let (resize_sender, resize) = mpsc::channel(8);
    // Becomes true when the task that reads from the client finishes.
    let (disconnect_sender, disconnected) = watch::channel(false);
    let out = Arc::new(OutgoingMessages {
        sink: sink.clone(),
        base64: dialect.base64,
        sent: AtomicUsize::new(0),
        half_close,
    });
    let reader_task = read_messages(
        stream,
        sink,
        dialect,
        wanted.stdin.then_some(stdin_sender),
        resize_sender,
    );
    let reader_task = Some(spawn::client_reader(reader_task, disconnect_sender));
    Ok(RemoteCommand {
        stdin: wanted.stdin.then_some(stdin),
        resize: wanted.tty.then_some(resize),
        out,
        disconnected,
        as_status: dialect.status,
        reader_task,
    })
}

async fn read_messages<S>(
    mut stream: SplitStream<WebSocketStream<S>>,
    sink: Sink<S>,
    dialect: Dialect,
    mut stdin: Option<mpsc::Sender<Bytes>>,
    resize: mpsc::Sender<Size>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    while let Some(Ok(message)) = stream.next().await {
        match message {
            // The library queues the pong, and the flush sends it.
            Message::Ping(_) => {
                let _ = sink.lock().await.flush().await;
                continue;
            }
            Message::Close(_) => {
                let _ = sink.lock().await.flush().await;
                return;
            }
            _ => {}
        }
        match decode(message, dialect.base64) {
            Some((STDIN, bytes)) => {
                if let Some(sender) = &stdin
                    && !bytes.is_empty()
                {
                    let is_receiver_gone = sender.send(bytes).await.is_err();
                    if is_receiver_gone {
                        stdin = None;
                    }
                }
            }
            Some((RESIZE, bytes)) => {
                if let Ok(size) = serde_json::from_slice(&bytes) {
                    let _ = resize.try_send(size);
                }
            }
            Some((CLOSE, bytes)) if dialect.close_signal && bytes.first() == Some(&STDIN) => {
                stdin = None
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_messages_are_encoded_and_decoded() {
        assert_eq!(
            decode(encode(3, b"ab", false), false),
            Some((3, Bytes::from_static(b"ab")))
        );
        assert_eq!(encode(1, b"ab", true), Message::text("1YWI="));
        assert_eq!(
            decode(Message::text("0YWI="), true),
            Some((0, Bytes::from_static(b"ab")))
        );
        assert_eq!(decode(Message::text(""), true), None);
        assert_eq!(decode(Message::text("x!"), true), None);
    }
}
