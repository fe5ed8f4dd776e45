//! The HTTP client of probes, lifecycle hooks and scrapes: one request on a new connection to a
//! pod.
//!
//! It has no connection pool, since a probe must test a new connection each time. Its errors appear
//! in events, so they are worded like those of the kubelet, which come from Go.

use std::io;
use std::pin::pin;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;

use crate::Stream;

mod insecure_tls;
mod request_first;

/// The limit on the header lines of a response. Go limits only their total size.
const MAX_HEADERS: usize = 4096;

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("dial tcp {address}: connect: {}", go_message(.source))]
    Dial { address: String, source: io::Error },
    #[error(transparent)]
    Tls(io::Error),
    #[error(transparent)]
    Http(hyper::Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Http1,
    Http2,
}

/// Connects to `host:port`. The caller sets the deadline.
pub async fn dial(address: &str) -> Result<TcpStream, ClientError> {
    caravel_host::net::connect(address)
        .await
        .map_err(|source| ClientError::Dial {
            address: address.to_owned(),
            source,
        })
}

/// Sends `request`, over TLS if there is a `server_name`, and gives the response to `read`. No certificate is verified.
pub async fn exchange<T, E: From<ClientError>, F: Future<Output = Result<T, E>>>(
    stream: impl Stream + 'static,
    server_name: Option<ServerName<'static>>,
    protocol: Protocol,
    request: Request<Full<Bytes>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> Result<T, E> {
    let stream = secure(stream, server_name, protocol).await?;
    // hyper would fail if the server responded before the request was sent.
    let stream = TokioIo::new(request_first::RequestFirst::new(stream));
    match protocol {
        Protocol::Http1 => {
            // Applications are tested against the kubelet's Go client, which capitalizes header
            // names and accepts malformed header lines.
            let handshake = http1::Builder::new()
                .title_case_headers(true)
                .allow_spaces_after_header_name_in_responses(true)
                .allow_obsolete_multiline_headers_in_responses(true)
                .ignore_invalid_headers_in_responses(true)
                .max_headers(MAX_HEADERS)
                .handshake(stream);
            let (mut sender, connection) = handshake.await.map_err(ClientError::Http)?;
            drive(connection, sender.send_request(request), read).await
        }
        Protocol::Http2 => {
            let handshake = http2::handshake(TokioExecutor::new(), stream);
            let (mut sender, connection) = handshake.await.map_err(ClientError::Http)?;
            drive(connection, sender.send_request(request), read).await
        }
    }
}

async fn secure(
    stream: impl Stream + 'static,
    server_name: Option<ServerName<'static>>,
    protocol: Protocol,
) -> Result<Box<dyn Stream>, ClientError> {
    let Some(name) = server_name else {
        return Ok(Box::new(stream));
    };
    let connector = match protocol {
        Protocol::Http1 => insecure_tls::connector(),
        Protocol::Http2 => insecure_tls::http2_connector(),
    };
    Ok(Box::new(
        connector
            .connect(name, stream)
            .await
            .map_err(ClientError::Tls)?,
    ))
}

/// Polls the connection until the response is read. No task is spawned, so the connection closes
/// when the caller's future is dropped.
async fn drive<T, E: From<ClientError>, F: Future<Output = Result<T, E>>>(
    connection: impl Future<Output = hyper::Result<()>>,
    response: impl Future<Output = hyper::Result<Response<Incoming>>>,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> Result<T, E> {
    let mut reading = pin!(async { read(response.await.map_err(ClientError::Http)?).await });
    tokio::select! {
        biased;
        result = &mut reading => result,
        closed = connection => {
            closed.map_err(ClientError::Http)?;
            reading.await
        }
    }
}

/// The operating system's error, in Go's words.
pub fn go_message(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".into(),
        io::ErrorKind::HostUnreachable => "no route to host".into(),
        io::ErrorKind::NetworkUnreachable => "network is unreachable".into(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn responses_that_go_accepts_are_accepted() {
        let many = "A: b\r\n".repeat(1000);
        for headers in ["A : b\r\n", "A: b\r\n c\r\n", "A B: c\r\n", many.as_str()] {
            let (ours, mut theirs) = tokio::io::duplex(1 << 16);
            let server = async {
                let mut request = [0; 100];
                let length = theirs.read(&mut request).await.unwrap();
                let response = format!("HTTP/1.1 200 OK\r\n{headers}Content-Length: 0\r\n\r\n");
                theirs.write_all(response.as_bytes()).await.unwrap();
                String::from_utf8_lossy(&request[..length]).into_owned()
            };
            let request = Request::get("/")
                .header("user-agent", "a")
                .body(Full::default());
            let read = |response: Response<Incoming>| {
                std::future::ready(Ok::<_, ClientError>(response.status()))
            };
            let client = exchange(ours, None, Protocol::Http1, request.unwrap(), read);
            let (status, request) = tokio::join!(client, server);
            assert_eq!(status.unwrap(), 200, "{headers:.20}");
            assert!(request.contains("User-Agent: a"), "{request}");
        }
    }

    #[tokio::test]
    async fn a_server_may_respond_before_the_request() {
        let (ours, mut theirs) = tokio::io::duplex(1024);
        theirs.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let read = |response: Response<Incoming>| {
            std::future::ready(Ok::<_, ClientError>(response.status()))
        };
        let status = exchange(ours, None, Protocol::Http1, Request::default(), read).await;
        assert_eq!(status.unwrap(), 200);
    }
}
