//! The HTTP client of probes, hooks and scrapes: one request on a new connection to a pod.
//!
//! Not a pooling client, since a probe must test a new connection each time. Errors are the messages of events, in Go's words.

use std::pin::pin;

use bytes::Bytes;
use caravel_http::Stream;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;

use super::insecure_tls;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http1,
    Http2,
}

/// Connects to `host:port`. The caller sets the deadline.
pub(crate) async fn dial(address: &str) -> Result<TcpStream, String> {
    TcpStream::connect(address)
        .await
        .map_err(|error| format!("dial tcp {address}: connect: {}", plain(&error)))
}

/// Sends `request`, over TLS if there is a `server_name`, and gives the response to `read`. No certificate is verified.
pub(crate) async fn exchange<T, F: Future<Output = Result<T, String>>>(
    stream: impl Stream + 'static,
    server_name: Option<ServerName<'static>>,
    protocol: Protocol,
    request: Request<Full<Bytes>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> Result<T, String> {
    let stream = TokioIo::new(secure(stream, server_name, protocol).await?);
    match protocol {
        Protocol::Http1 => {
            let (mut sender, connection) = http1::handshake(stream).await.map_err(message)?;
            drive(connection, sender.send_request(request), read).await
        }
        Protocol::Http2 => {
            let handshake = http2::handshake(TokioExecutor::new(), stream);
            let (mut sender, connection) = handshake.await.map_err(message)?;
            drive(connection, sender.send_request(request), read).await
        }
    }
}

async fn secure(
    stream: impl Stream + 'static,
    server_name: Option<ServerName<'static>>,
    protocol: Protocol,
) -> Result<Box<dyn Stream>, String> {
    let Some(name) = server_name else {
        return Ok(Box::new(stream));
    };
    let connector = match protocol {
        Protocol::Http1 => insecure_tls::connector(),
        Protocol::Http2 => insecure_tls::http2_connector(),
    };
    Ok(Box::new(
        connector.connect(name, stream).await.map_err(message)?,
    ))
}

/// Polls the connection until the response is read, so that it closes with the caller's future.
async fn drive<T, F: Future<Output = Result<T, String>>>(
    connection: impl Future<Output = hyper::Result<()>>,
    response: impl Future<Output = hyper::Result<Response<Incoming>>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> Result<T, String> {
    let mut reading = pin!(async { read(response.await.map_err(message)?).await });
    tokio::select! {
        biased;
        result = &mut reading => result,
        closed = connection => {
            closed.map_err(message)?;
            reading.await
        }
    }
}

fn message(error: impl std::error::Error) -> String {
    error.to_string()
}

/// The operating system's error, in Go's words.
pub(crate) fn plain(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".into(),
        std::io::ErrorKind::HostUnreachable => "no route to host".into(),
        std::io::ErrorKind::NetworkUnreachable => "network is unreachable".into(),
        _ => error.to_string(),
    }
}
