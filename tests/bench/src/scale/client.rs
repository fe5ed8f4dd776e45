//! The API client of a simulated node. It has one HTTP/2 connection, from the node's own address,
//! and records its requests in `STATS`.
//!
//! A request takes one of two paths, which both end in `send`. The benchmark's own requests use
//! `call`, which retries them. The watches run a real node's code on a `kube::Client`, whose
//! requests pass through `forward`.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use caravel_auth::certificate::parse_pem;
use caravel_client::connect::with_retries;
use futures::TryFutureExt as _;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kube::client::ClientBuilder;
use rustls::pki_types::{PrivateKeyDer, ServerName, pem::PemObject as _};
use serde_json::Value;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::stats::{Class, CounterGuard, STATS};

/// A request fails if it takes longer than this, including its retries.
const DEADLINE: Duration = Duration::from_secs(60);
const PING_AFTER: Duration = Duration::from_secs(30);
pub const RETRY_DELAY: Duration = Duration::from_secs(1);
pub const JSON: &str = "application/json";
pub const MERGE_PATCH: &str = "application/merge-patch+json";
pub const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";

type Body = Full<Bytes>;

/// The addresses and TLS settings that the connections of one node share.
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
    sender: tokio::sync::Mutex<Option<http2::SendRequest<Body>>>,
}

impl Client {
    pub fn new(target: &Target) -> Arc<Self> {
        Arc::new(Self {
            target: target.clone(),
            sender: tokio::sync::Mutex::default(),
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

    /// Returns the response body, undecoded. A connection error, a 429 or a 503 is retried until
    /// `DEADLINE`. The latency includes the retries, and is recorded under `class`.
    pub async fn call(
        &self,
        class: Class,
        method: &str,
        path: &str,
        content_type: &str,
        body: Option<&Value>,
    ) -> Result<Bytes> {
        let request_body = Bytes::from(body.map(Value::to_string).unwrap_or_default());
        let attempts = async {
            loop {
                // A response can replace this delay with its `Retry-After` header.
                let mut delay = RETRY_DELAY;
                let attempt = async {
                    let request = Request::builder()
                        .method(method)
                        .uri(path)
                        .header("content-type", content_type)
                        .body(request_body.clone())?;
                    let response = self.send(request).await?;
                    delay = retry_after(&response).unwrap_or(RETRY_DELAY);
                    let status = response.status();
                    let response_body = response.into_body().collect().await?.to_bytes();
                    STATS.bytes.add(response_body.len());
                    anyhow::Ok((status, response_body))
                };
                match attempt.await {
                    Ok((status, response_body)) if status.is_success() => return Ok(response_body),
                    Ok((StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE, _))
                    | Err(_) => STATS.retries.add(1),
                    Ok((status, response_body)) => {
                        bail!("{status}: {}", String::from_utf8_lossy(&response_body))
                    }
                }
                tokio::time::sleep(delay).await;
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

    /// Requests `/readyz`. It is not recorded, since so many cheap requests would lower the
    /// percentiles.
    pub async fn probe(&self) -> Result<()> {
        let request = Request::get("/readyz").body(Bytes::new())?;
        self.send(request).await?.into_body().collect().await?;
        Ok(())
    }

    /// Wraps this connection in a `kube::Client`, so that the real node's code can use it.
    pub fn to_kube_client(self: &Arc<Self>) -> kube::Client {
        let client = self.clone();
        let service = tower::service_fn(move |request| {
            client
                .clone()
                .forward(request)
                .map_err(tower::BoxError::from)
        });
        with_retries(ClientBuilder::new(service, "default")).expect("its back-off is valid")
    }

    /// Sends a request of the `kube::Client`, and records it as a retry, a watch or a page of a
    /// list.
    async fn forward(
        self: Arc<Self>,
        request: Request<kube::client::Body>,
    ) -> Result<Response<UnsyncBoxBody<Bytes, hyper::Error>>> {
        let (head, body) = request.into_parts();
        let uri = head.uri.to_string();
        let begun = Instant::now();
        let request = Request::from_parts(head, body.collect_bytes().await?);
        let response = self.send(request).await?;
        // Each guard counts as one open watch until the response body is dropped. The paths below
        // `/caravel/` serve streams that replace watches.
        let mut guards = Vec::<CounterGuard>::new();
        if response.status() != StatusCode::OK {
            STATS.retries.add(1);
        } else if uri.contains("watch=true") || uri.starts_with("/caravel/") {
            guards.push(STATS.watches.hold());
            if uri.starts_with("/api/v1/pods?") {
                guards.push(STATS.pod_watches.hold());
            }
        } else {
            STATS.record(Class::ListPage, begun.elapsed());
        }
        let count_bytes = move |frame: Frame<Bytes>| {
            // Move the guards into this closure, which lives as long as the body.
            let _until_dropped = &guards;
            STATS.bytes.add(frame.data_ref().map_or(0, Bytes::len));
            frame
        };
        Ok(response.map(|body| body.map_frame(count_bytes).boxed_unsync()))
    }

    /// Sends the request, and returns as soon as the response's headers arrive.
    async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Incoming>> {
        *request.uri_mut() = format!("https://{}{}", self.target.server, request.uri()).parse()?;
        request
            .headers_mut()
            .insert("user-agent", "caravel/bench".parse()?);
        let mut sender = Box::pin(self.open_sender()).await?;
        Ok(sender.send_request(request.map(Full::new)).await?)
    }

    /// Returns a sender on the connection. Connects first if the connection is missing or closed.
    async fn open_sender(&self) -> Result<http2::SendRequest<Body>> {
        let mut current = self.sender.lock().await;
        if let Some(sender) = current.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let stream = self.connect().await?;
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(1 << 20)
            .initial_connection_window_size(1 << 28)
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_AFTER)
            .keep_alive_while_idle(true)
            .handshake(stream)
            .await?;
        drive(connection);
        *current = Some(sender.clone());
        Ok(sender)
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

fn retry_after(response: &Response<Incoming>) -> Option<Duration> {
    let seconds = response.headers().get(http::header::RETRY_AFTER)?;
    Some(Duration::from_secs(seconds.to_str().ok()?.parse().ok()?))
}

/// Runs the connection in a task, which ends when the connection's senders and responses are
/// dropped.
fn drive(connection: impl Future + Send + 'static) {
    tokio::spawn(async {
        let _open = STATS.connections.hold();
        connection.await;
    });
}
