//! Serves port-forward over a plain WebSocket. Each port gets one TCP connection to the pod, and
//! two channels of the WebSocket: an even one for data, and the next one for errors.
//!
//! The first message on each channel is its port number. Upstream: `k8s.io/cri-streaming`,
//! portforward/websocket.go.

use futures::future::join_all;
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Mutex;

use super::{Dial, delivery};
use crate::command::IDLE_TIMEOUT;
use crate::websocket::{accept, close, decode, encode};
use crate::{StreamError, half_close};

/// Connects to all `ports`, relays data until the pod has closed every connection or the client has
/// disconnected, and then closes the WebSocket. For the ports 80 and 443, channels 0 and 1 belong
/// to port 80, and channels 2 and 3 to port 443.
pub(super) async fn serve<S>(
    io: S,
    base64: bool,
    ports: &[u16],
    pod: &str,
    dial: &dyn Dial,
) -> Result<(), StreamError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    // `half_close` can later shut down only the writing side of the client's connection.
    let (io, half_close) = half_close::wrap(io);
    let (sink, mut client) = accept(io).await.split();
    let sink = &Mutex::new(sink);
    let send = |message| async move {
        sink.lock()
            .await
            .send(message)
            .await
            .map_err(|_| StreamError::Gone)
    };
    // Each reader is a future that copies one connection's data from the pod to the client. The
    // writers are the connections' other halves, by data channel.
    let (mut readers, mut writers) = (Vec::new(), std::collections::BTreeMap::new());
    let even_channels = (0..u8::MAX).step_by(2);
    for (data_channel, port) in even_channels.zip(ports) {
        for channel in [data_channel, data_channel + 1] {
            send(encode(channel, &port.to_le_bytes(), base64)).await?;
        }
        match dial.dial(*port).await {
            Ok(socket) => {
                let (mut read, write) = socket.into_split();
                writers.insert(data_channel, write);
                readers.push(async move {
                    let mut buffer = vec![0; 16 * 1024];
                    while let Ok(length @ 1..) = read.read(&mut buffer).await {
                        let message = encode(data_channel, &buffer[..length], base64);
                        if send(message).await.is_err() {
                            tokio::time::sleep(delivery::DISCARD_PAUSE).await;
                        }
                    }
                });
            }
            Err(why) => {
                let text = format!("error forwarding port {port} to pod {pod}: {why}");
                send(encode(data_channel + 1, text.as_bytes(), base64)).await?;
            }
        }
    }
    // `to_pod` completes only when the client has disconnected, and the pod has its data.
    let to_pod = async {
        while let Some(Ok(message)) = client.next().await {
            if let Some((channel, bytes)) = decode(message, base64)
                && let Some(writer) = writers.get_mut(&channel)
            {
                let _ = writer.write_all(&bytes).await;
            }
        }
        let mut deliveries = Vec::new();
        for writer in writers.values_mut() {
            let _ = writer.shutdown().await;
            deliveries.push(delivery::finish((*writer).as_ref()));
        }
        let _ = tokio::time::timeout(delivery::TIMEOUT, join_all(deliveries)).await;
    };
    tokio::pin!(to_pod);
    let has_disconnected = tokio::select! {
        _ = join_all(readers) => false,
        () = &mut to_pod => true,
    };
    let shutdown = async {
        close(&mut *sink.lock().await, &half_close).await?;
        // Keep reading until the client disconnects. Closing first could discard unread output.
        if !has_disconnected {
            to_pod.await;
        }
        Ok(())
    };
    tokio::time::timeout(IDLE_TIMEOUT, shutdown)
        .await
        .unwrap_or(Ok(()))
}
