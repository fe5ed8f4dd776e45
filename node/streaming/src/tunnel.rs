//! Carries a byte stream in the binary messages of a WebSocket. Since Kubernetes 1.31, port-forward
//! tunnels SPDY this way (KEP-4006).

use std::sync::Arc;

use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::Mutex;
use tokio_tungstenite::tungstenite::Message;

use crate::{spawn, websocket};

const BUFFER: usize = 64 * 1024;

/// Accepts the WebSocket, and returns the tunnelled byte stream. Both directions close when the
/// WebSocket closes or the returned stream is dropped.
pub(crate) async fn open<S>(io: S) -> DuplexStream
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (sink, mut stream) = websocket::accept(io).await.split();
    let sink = Arc::new(Mutex::new(sink));
    let (outer, inner) = tokio::io::duplex(BUFFER);
    let (mut inner_reader, mut inner_writer) = tokio::io::split(inner);
    let reply_sink = sink.clone();
    let from_client = async move {
        while let Some(Ok(message)) = stream.next().await {
            match message {
                Message::Binary(bytes) if inner_writer.write_all(&bytes).await.is_err() => break,
                Message::Close(_) => {
                    let _ = reply_sink.lock().await.flush().await;
                    break;
                }
                // The library queues the pong, and the flush sends it.
                Message::Ping(_) => {
                    let _ = reply_sink.lock().await.flush().await;
                }
                _ => {}
            }
        }
        let _ = inner_writer.shutdown().await;
    };
    let to_client = async move {
        let mut buffer = vec![0u8; 32 * 1024];
        while let Ok(length) = inner_reader.read(&mut buffer).await {
            if length == 0 {
                break;
            }
            let message = Message::Binary(buffer[..length].to_vec().into());
            if sink.lock().await.send(message).await.is_err() {
                return;
            }
        }
        let _ = sink.lock().await.send(Message::Close(None)).await;
    };
    spawn::task(from_client);
    spawn::task(to_client);
    outer
}
