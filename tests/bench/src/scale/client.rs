//! The API client of one process of a simulated node. It leaves response bodies undecoded.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use caravel_auth::certificate::parse_pem;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::{PrivateKeyDer, ServerName, pem::PemObject as _};
use serde_json::Value;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::stats::{Class, STATS};

/// A request that takes longer, with its retries, has failed.
const DEADLINE: Duration = Duration::from_secs(60);
pub const RETRY: Duration = Duration::from_secs(1);
pub const JSON: &str = "application/json";
pub const MERGE: &str = "application/merge-patch+json";
pub const STRATEGIC: &str = "application/strategic-merge-patch+json";

type Body = Full<Bytes>;

/// What the processes of one node share.
#[derive(Clone)]
pub struct Target {
    pub server: SocketAddr,
    pub source: Ipv4Addr,
    pub tls: TlsConnector,
}

pub fn tls(ca: &str, cert: &str, key: &str) -> Result<TlsConnector> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(parse_pem(ca));
    let mut config = caravel_tls::client()
        .with_root_certificates(roots)
        .with_client_auth_cert(
            parse_pem(cert),
            PrivateKeyDer::from_pem_slice(key.as_bytes())?,
        )?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

/// All requests share one HTTP/2 connection.
pub struct Client {
    target: Target,
    shared: tokio::sync::Mutex<Option<http2::SendRequest<Body>>>,
}

pub struct Response {
    pub status: StatusCode,
    pub retry_after: Duration,
    pub body: Incoming,
}

impl Client {
    pub fn new(target: &Target) -> Arc<Self> {
        Arc::new(Self {
            target: target.clone(),
            shared: tokio::sync::Mutex::default(),
        })
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        let body = self.call(Class::Other, "GET", path, JSON, None).await?;
        Ok(serde_json::from_slice(&body)?)
    }

    pub async fn post(&self, path: &str, body: &Value) -> Result<()> {
        let response = self.call(Class::Other, "POST", path, JSON, Some(body));
        response.await.map(drop)
    }

    /// The response body; for `Class::Page` only its start. The recorded latency includes retries.
    pub async fn call(
        &self,
        class: Class,
        method: &str,
        path: &str,
        format: &str,
        body: Option<&Value>,
    ) -> Result<Vec<u8>> {
        let body = Bytes::from(body.map(Value::to_string).unwrap_or_default());
        let kept = if class == Class::Page {
            1024
        } else {
            usize::MAX
        };
        let attempts = async {
            loop {
                let mut pause = RETRY;
                let attempt = async {
                    let response = self.send(method, path, format, body.clone()).await?;
                    pause = response.retry_after;
                    self.read(response, kept).await
                };
                match attempt.await {
                    Ok((status, body)) if status.is_success() => return Ok(body),
                    Ok((status, body)) if !matches!(status.as_u16(), 429 | 503) => {
                        bail!("{status}: {}", String::from_utf8_lossy(&body))
                    }
                    _ => STATS.retries.add(1),
                }
                tokio::time::sleep(pause).await;
            }
        };
        let begun = Instant::now();
        let result = tokio::time::timeout(DEADLINE, Box::pin(attempts)).await;
        STATS.record(class, begun.elapsed());
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        result
            .with_context(|| format!("{method} {path}"))
            .inspect_err(|error| STATS.fail(error))
    }

    async fn read(&self, mut response: Response, kept: usize) -> Result<(StatusCode, Vec<u8>)> {
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk[..chunk.len().min(kept - body.len())]);
        }
        Ok((response.status, body))
    }

    /// Returns at the response's headers.
    pub async fn send(
        &self,
        method: &str,
        path: &str,
        format: &str,
        body: Bytes,
    ) -> Result<Response> {
        let request = Request::builder()
            .method(method)
            .header("user-agent", "caravel/bench")
            .header(
                if method == "GET" {
                    "accept"
                } else {
                    "content-type"
                },
                format,
            );
        let server = self.target.server;
        let request = request.uri(format!("https://{server}{path}"));
        let mut sender = Box::pin(self.http2()).await?;
        let response = sender.send_request(request.body(body.into())?).await?;
        let retry_after = response.headers().get(http::header::RETRY_AFTER);
        let seconds = retry_after.and_then(|value| value.to_str().ok()?.parse().ok());
        Ok(Response {
            status: response.status(),
            retry_after: seconds.map_or(RETRY, Duration::from_secs),
            body: response.into_body(),
        })
    }

    async fn http2(&self) -> Result<http2::SendRequest<Body>> {
        let mut shared = self.shared.lock().await;
        if let Some(sender) = shared.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let stream = self.connect().await?;
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(1 << 28)
            .handshake(stream)
            .await?;
        drive(connection);
        Ok(shared.insert(sender).clone())
    }

    async fn connect(&self) -> Result<TokioIo<TlsStream<TcpStream>>> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.target.source, 0).into())?;
        let stream = socket.connect(self.target.server).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::from(self.target.server.ip());
        Ok(TokioIo::new(self.target.tls.connect(name, stream).await?))
    }
}

impl Response {
    pub async fn chunk(&mut self) -> Result<Option<Bytes>> {
        let Some(frame) = self.body.frame().await else {
            return Ok(None);
        };
        let chunk = frame?.into_data().unwrap_or_default();
        STATS.bytes.add(chunk.len());
        Ok(Some(chunk))
    }
}

/// The task ends when the connection's senders and responses are dropped.
fn drive(connection: impl Future + Send + 'static) {
    tokio::spawn(async {
        let _open = STATS.connections.hold();
        connection.await;
    });
}
