//! An HTTP/2 transport for `kube`, so that all watches of a process share one connection.
//!
//! With HTTP/1.1 every open watch costs the server a socket and its TLS buffers. hyper's own pool
//! keeps one HTTP/2 connection per host and queues requests beyond the server's stream limit, where
//! they would wait for a watch to end. This pool opens another connection instead, as client-go
//! does. This transport cannot carry upgraded connections (exec, port forwarding).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kube::client::Body;
use rustls::pki_types::ServerName;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsConnector;
use tower::BoxError;

use crate::spawn;

/// The server allows 250 streams on a connection, but it still counts a cancelled request until it
/// has received the reset, so this limit leaves a margin.
const MAX_STREAMS_PER_CONNECTION: usize = 200;
/// Bytes that the server may send ahead of a reader.
const STREAM_WINDOW: u32 = 1 << 20;
/// The connection's window exceeds the sum of its streams' windows, so that stalled readers cannot
/// block the other streams.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * (MAX_STREAMS_PER_CONNECTION as u32 + 1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection that is silent for this long is pinged, and closed if there is no reply within
/// `PING_TIMEOUT`. Both values are client-go's.
const PING_AFTER: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(crate) struct Multiplexer(Arc<Pool>);

struct Pool {
    /// `host:port`
    address: String,
    name: ServerName<'static>,
    tls: TlsConnector,
    connections: Mutex<Vec<Connection>>,
}

struct Connection {
    sender: SendRequest<Body>,
    streams: Arc<Semaphore>,
}

impl Multiplexer {
    pub(crate) fn new(
        address: String,
        name: ServerName<'static>,
        mut tls: rustls::ClientConfig,
    ) -> Self {
        tls.alpn_protocols = vec![b"h2".to_vec()];
        Self(Arc::new(Pool {
            address,
            name,
            tls: Arc::new(tls).into(),
            connections: Mutex::default(),
        }))
    }
}

impl Pool {
    async fn send(&self, request: Request<Body>) -> Result<Response<ResponseBody>, BoxError> {
        let (mut sender, mut permit) = self.reserve().await?;
        let response = match sender.try_send_request(request).await {
            Ok(response) => response,
            Err(mut error) => {
                // If the connection closed before the request was written, hyper returns the
                // request. It is then safe to send it again, on another connection.
                let Some(request) = error.take_message() else {
                    return Err(error.into_error().into());
                };
                (sender, permit) = self.reserve().await?;
                sender.send_request(request).await?
            }
        };
        Ok(response.map(|body| ResponseBody {
            body,
            _permit: permit,
        }))
    }

    /// Reserves a stream on the oldest connection that has a free stream, or opens a new
    /// connection. Newer connections thus become idle, and the server closes them.
    async fn reserve(&self) -> Result<(SendRequest<Body>, OwnedSemaphorePermit), BoxError> {
        let mut connections = self.connections.lock().await;
        connections.retain(|connection| !connection.sender.is_closed());
        loop {
            for Connection { sender, streams } in connections.iter() {
                if let Ok(permit) = streams.clone().try_acquire_owned() {
                    return Ok((sender.clone(), permit));
                }
            }
            // The timeout starts here, so waiting for the lock does not shorten it.
            let attempt = tokio::time::timeout(CONNECT_TIMEOUT, self.connect()).await;
            let connected =
                attempt.map_err(|_| format!("connecting to {} timed out", self.address))?;
            connections.push(connected?);
        }
    }

    async fn connect(&self) -> Result<Connection, BoxError> {
        let stream = caravel_host::net::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        let stream = self.tls.connect(self.name.clone(), stream).await?;
        let (sender, connection) = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(stream))
            .await?;
        spawn::connection(connection);
        Ok(Connection {
            sender,
            streams: Arc::new(Semaphore::new(MAX_STREAMS_PER_CONNECTION)),
        })
    }
}

impl tower::Service<Request<Body>> for Multiplexer {
    type Response = Response<ResponseBody>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let pool = self.0.clone();
        Box::pin(async move { pool.send(request).await })
    }
}

/// A response body, which occupies its stream until it is dropped.
pub(crate) struct ResponseBody {
    body: Incoming,
    _permit: OwnedSemaphorePermit,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }
}

#[cfg(test)]
mod tests;
