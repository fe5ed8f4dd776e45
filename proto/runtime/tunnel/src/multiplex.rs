//! The HTTP/2 connection inside a *tunnel*, which a node opens so that a server can reach the
//! node's API through NAT. The roles are reversed: the Caravel server is the HTTP/2 client, and
//! each of its `CONNECT` streams is a connection to that API. The node cannot open a stream.

use crate::Io;
use crate::spawn::Tasks;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper::{client, server};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

const MAX_STREAMS: u32 = 2048;
/// The most bytes that either side buffers for a stream whose data is not being read.
const STREAM_WINDOW: u32 = 128 << 10;
/// The connection's window is so large that unread streams cannot block the other streams.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * (MAX_STREAMS + 1);
const SEND_BUFFER_BYTES: usize = 32 << 10;
const MAX_HEADER_BYTES: u32 = 4 << 10;
/// The server sends a ping after this much silence. The node detects a dead tunnel with TCP
/// keepalive instead. It sends no pings, because they would keep the keepalive timer from firing.
const PING_AFTER: Duration = Duration::from_secs(10);
/// The wait for a ping's reply. It is long because replies may queue behind data on a slow link.
const PING_TIMEOUT: Duration = Duration::from_secs(15);
/// The `host:port` in every `CONNECT` request. The node ignores this value.
const CONNECT_TARGET: &str = "kubelet:0";

pub(crate) type Sender = client::conn::http2::SendRequest<Empty<Bytes>>;

/// Starts the Caravel server's end of a tunnel. The connection closes when the sender and all
/// streams are dropped.
pub(crate) async fn connect(io: impl Io, tasks: &Tasks) -> hyper::Result<Sender> {
    let (sender, connection) = client::conn::http2::Builder::new(tasks.clone())
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES)
        .max_concurrent_streams(0)
        // Remove the limit on resets. h2 counts every stream that is dropped with data in flight,
        // over the connection's whole life, so with a limit h2 would eventually close a healthy
        // tunnel.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(PING_AFTER)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .handshake(TokioIo::new(io))
        .await?;
    tasks.start(connection);
    Ok(sender)
}

/// Opens a connection to the node's API through the tunnel. The error's kind is `ConnectionAborted`
/// if the tunnel has failed.
pub(crate) async fn open(mut sender: Sender) -> io::Result<TokioIo<Upgraded>> {
    let aborted = |error| io::Error::new(io::ErrorKind::ConnectionAborted, error);
    let request = Request::connect(CONNECT_TARGET).body(Empty::new());
    let response = sender.send_request(request.map_err(io::Error::other)?);
    let response = response.await.map_err(aborted)?;
    if response.status() != StatusCode::OK {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    let stream = hyper::upgrade::on(response).await.map_err(aborted)?;
    Ok(TokioIo::new(stream))
}

/// Runs the node's end of a tunnel. It connects each stream to `api`, whichever target the
/// `CONNECT` request names.
pub(crate) async fn serve(io: impl Io, api: SocketAddr, tasks: Tasks) -> hyper::Result<()> {
    let mut builder = server::conn::http2::Builder::new(tasks.clone());
    let service = hyper::service::service_fn(move |request| {
        let tasks = tasks.clone();
        async move {
            let mut response = Response::new(Empty::<Bytes>::new());
            *response.status_mut() = forward(request, api, &tasks).await;
            Ok::<_, Infallible>(response)
        }
    });
    builder
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .max_local_error_reset_streams(None)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(MAX_HEADER_BYTES);
    builder.serve_connection(TokioIo::new(io), service).await
}

async fn forward(request: Request<Incoming>, api: SocketAddr, tasks: &Tasks) -> StatusCode {
    if request.method() != Method::CONNECT {
        return StatusCode::METHOD_NOT_ALLOWED;
    }
    let Ok(mut local) = caravel_host::net::connect(api).await else {
        return StatusCode::BAD_GATEWAY;
    };
    let _ = local.set_nodelay(true);
    tasks.start(async move {
        if let Ok(stream) = hyper::upgrade::on(request).await {
            let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(stream), &mut local).await;
        }
    });
    StatusCode::OK
}
