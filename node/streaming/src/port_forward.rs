//! Port-forward over SPDY: for each local connection that it accepts, the client opens a data
//! stream and an error stream with the same request ID. Upstream:
//! `k8s.io/kubelet/pkg/cri/streaming/portforward`.

mod channels;
mod delivery;

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::command::IDLE_TIMEOUT;
use crate::negotiate::{Accepted, Transport};
use crate::spdy::{Connection, Stream};
use crate::{StreamError, spawn, tunnel};

/// The most streams that may wait for the other stream of their pair.
const MAX_UNPAIRED: usize = 128;
/// The most connections to the pod in one session. The limit on SPDY streams does not bound them,
/// because a connection stays open after the client has finished its streams.
pub(crate) const MAX_FORWARDS: usize = 1024;

pub type Dialled = Pin<Box<dyn Future<Output = std::io::Result<TcpStream>> + Send>>;

/// Connects to a port of the pod, in its network namespace.
pub trait Dial: Send + Sync + 'static {
    fn dial(&self, port: u16) -> Dialled;
}

impl<F: Fn(u16) -> Dialled + Send + Sync + 'static> Dial for F {
    fn dial(&self, port: u16) -> Dialled {
        self(port)
    }
}

/// Serves port-forward until the client disconnects. `pod` is the pod's name, for error messages.
/// `accepted` is the protocol that was negotiated. Only the WebSocket protocol uses `ports`,
/// because with SPDY each stream names its own port.
pub async fn run_port_forward(
    upgrade: OnUpgrade,
    accepted: &Accepted,
    pod: &str,
    ports: &[u16],
    dial: Arc<dyn Dial>,
) -> Result<(), StreamError> {
    let io = TokioIo::new(upgrade.await?);
    let connection = match accepted.transport {
        // This is SPDY inside a WebSocket.
        Transport::Tunnel => Connection::serve(tunnel::open(io).await),
        Transport::Spdy { .. } => Connection::serve(io),
        Transport::WebSocket { base64, .. } => {
            return channels::serve(io, base64, ports, pod, &*dial).await;
        }
    };
    serve(connection, pod, dial).await
}

pub(crate) async fn serve(
    connection: Connection,
    pod: &str,
    dial: Arc<dyn Dial>,
) -> Result<(), StreamError> {
    // Dropping `closer` closes the connection.
    let (mut streams, mut disconnected, closer) = connection.split();
    let mut unpaired: HashMap<String, Stream> = HashMap::new();
    let mut forwards: Vec<AbortHandle> = Vec::new();
    // Dropping `session` tells the forwards that the session has ended.
    let session = watch::Sender::new(());
    let result = loop {
        forwards.retain(|task| !task.is_finished());
        let stream = tokio::select! {
            stream = tokio::time::timeout(IDLE_TIMEOUT, streams.recv()) => match stream {
                Ok(Some(stream)) => stream,
                // The connection is not idle while a forward is running.
                Err(_) if !forwards.is_empty() => continue,
                Ok(None) | Err(_) => break Ok(()),
            },
            _ = disconnected.wait_for(|disconnected| *disconnected) => break Ok(()),
        };
        let key = pair_key(&stream);
        match unpaired.remove(&key) {
            None if unpaired.len() < MAX_UNPAIRED => {
                unpaired.insert(key, stream);
            }
            None => break Err(StreamError::Protocol("too many unpaired streams".into())),
            Some(_) if forwards.len() >= MAX_FORWARDS => {
                break Err(StreamError::Protocol(
                    "too many forwarded connections".into(),
                ));
            }
            Some(other) => {
                let (data, error) = if is_data(&stream) {
                    (stream, other)
                } else {
                    (other, stream)
                };
                if !is_data(&data) || is_data(&error) {
                    break Err(StreamError::Protocol(format!(
                        "two streams of one type for request {key}"
                    )));
                }
                forwards.push(spawn::task(forward(
                    data,
                    error,
                    pod.to_owned(),
                    dial.clone(),
                    session.subscribe(),
                )));
            }
        }
    };
    drop(closer);
    result
}

fn is_data(stream: &Stream) -> bool {
    stream
        .headers
        .get("streamtype")
        .is_some_and(|kind| kind == "data")
}

/// Returns the key that pairs a data stream with its error stream. Old clients send no request ID,
/// but open the data stream directly after the error stream, so the data stream's ID is higher by
/// 2.
fn pair_key(stream: &Stream) -> String {
    match stream.headers.get("requestid") {
        Some(id) => id.clone(),
        None if is_data(stream) => format!("#{}", stream.id.saturating_sub(2)),
        None => format!("#{}", stream.id),
    }
}

async fn forward(
    data: Stream,
    error_stream: Stream,
    pod: String,
    dial: Arc<dyn Dial>,
    session: watch::Receiver<()>,
) {
    let port = data
        .headers
        .get("port")
        .and_then(|port| port.parse::<u16>().ok())
        .filter(|port| *port > 0);
    let connected = match port {
        Some(port) => tokio::select! {
            dialled = dial.dial(port) => dialled.map_err(|error| error.to_string()),
            () = after_end(&session, delivery::LINGER) => return,
        },
        None => Err("no such port".to_owned()),
    };
    let port = port.unwrap_or(0);
    let result = match connected {
        Ok(socket) => tokio::select! {
            result = copy_both_ways(&data.writer, data.incoming, socket, &session) => result,
            () = after_end(&session, delivery::TIMEOUT) => return,
        },
        Err(message) => Err(message),
    };
    if let Err(message) = result {
        let text = format!(
            "an error occurred forwarding {port} -> {port}: error forwarding port {port} to pod {pod}: {message}"
        );
        let _ = error_stream.writer.send(text.into()).await;
    }
    let _ = data.writer.finish().await;
    let _ = error_stream.writer.finish().await;
}

/// Returns `delay` after the session has ended.
async fn after_end(session: &watch::Receiver<()>, delay: Duration) {
    // Nothing is ever sent, so this returns when the sender is dropped.
    let _ = session.clone().changed().await;
    tokio::time::sleep(delay).await;
}

async fn copy_both_ways(
    to_client: &crate::spdy::StreamWriter,
    mut from_client: tokio::sync::mpsc::Receiver<Bytes>,
    socket: TcpStream,
    session: &watch::Receiver<()>,
) -> Result<(), String> {
    let (mut read, mut write) = socket.into_split();
    let mut failure = None;
    let write_error = &mut failure;
    let to_pod = async move {
        let mut result = Ok(());
        while result.is_ok()
            && let Some(bytes) = from_client.recv().await
        {
            result = write.write_all(&bytes).await;
        }
        // A stream that is not read would block the whole session.
        drop(from_client);
        // The pod may still respond, even if writing failed.
        let _ = write.shutdown().await;
        *write_error = result.err().map(|error| error.to_string());
        after_end(session, Duration::ZERO).await;
        delivery::finish(write.as_ref()).await;
    };
    let from_pod = async {
        let mut buffer = vec![0u8; 16 * 1024];
        loop {
            match read.read(&mut buffer).await {
                Ok(0) => return Ok(()),
                Ok(length) => {
                    let bytes = Bytes::copy_from_slice(&buffer[..length]);
                    if to_client.send(bytes).await.is_err() {
                        tokio::time::sleep(delivery::DISCARD_PAUSE).await;
                    }
                }
                Err(error) => return Err(error.to_string()),
            }
        }
    };
    // Finish when the pod closes its side, or once the session has ended and the pod has all the
    // data. A client that has only closed its own side may still be waiting for the response.
    tokio::select! {
        result = from_pod => result?,
        () = to_pod => {}
    }
    failure.map_or(Ok(()), Err)
}
