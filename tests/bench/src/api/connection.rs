//! The connection of one benchmark client to the API server. It never retries a request.

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use http::Method;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioExecutor;

use super::grpc;
use super::objects::List;
use super::requests::{JSON, Protocol, Request};
use crate::endpoint::Endpoint;

const MERGE_PATCH: &str = "application/merge-patch+json";

enum Sender {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
}

pub struct Connection {
    endpoint: Endpoint,
    host: String,
    sender: Sender,
}

impl Connection {
    pub async fn open(endpoint: &Endpoint) -> Result<Self> {
        let sender = Box::pin(handshake(endpoint)).await?;
        Self::warmed_up(endpoint, Sender::Http1(sender)).await
    }

    /// Connects `count` clients. With HTTP/2, each connection is shared by `streams` clients.
    pub async fn open_many(
        endpoint: &Endpoint,
        protocol: Protocol,
        count: usize,
        streams: usize,
    ) -> Result<Vec<Self>> {
        let mut clients = Vec::new();
        while clients.len() < count {
            // `Protocol::Json` uses HTTP/1.1, and all other protocols use HTTP/2.
            if protocol == Protocol::Json {
                clients.push(Self::open(endpoint).await?);
                continue;
            }
            let stream = endpoint.connect("h2").await?;
            let handshake = http2::handshake(TokioExecutor::new(), stream);
            let (sender, connection) = Box::pin(handshake).await?;
            tokio::spawn(connection);
            for _ in 0..streams.min(count - clients.len()) {
                clients.push(Self::warmed_up(endpoint, Sender::Http2(sender.clone())).await?);
            }
        }
        Ok(clients)
    }

    /// Wraps `sender` and makes a first request, so that the server has finished its side of the
    /// handshake before the measurement begins.
    async fn warmed_up(endpoint: &Endpoint, sender: Sender) -> Result<Self> {
        let mut connection = Self {
            endpoint: endpoint.clone(),
            host: endpoint.server.to_string(),
            sender,
        };
        connection
            .call(Method::GET, "/version", String::new())
            .await?;
        Ok(connection)
    }

    /// Sends `request`, and returns the unread body as soon as the headers of a successful response
    /// arrive. Any other status is an error.
    pub async fn send(&mut self, request: &Request, accept: &str) -> Result<Incoming> {
        let Request { method, path, .. } = request;
        let body = Full::new(request.body.clone());
        let head = http::Request::builder()
            .method(method)
            .header("accept", accept)
            .header("content-type", request.content_type)
            .header("user-agent", "bench/v1");
        let response = match &mut self.sender {
            Sender::Http1(sender) => {
                // Servers close idle connections.
                if sender.ready().await.is_err() {
                    *sender = Box::pin(handshake(&self.endpoint)).await?;
                }
                let head = head.uri(path).header("host", &self.host);
                sender.send_request(head.body(body)?).await
            }
            Sender::Http2(sender) => {
                let head = head.uri(format!("https://{}{path}", self.host));
                sender.send_request(head.body(body)?).await
            }
        };
        let response = response.with_context(|| format!("{method} {path}"))?;
        let status = response.status();
        if !status.is_success() {
            let message = read(response.into_body()).await?;
            bail!(
                "{method} {path}: {status}: {}",
                String::from_utf8_lossy(&message).trim_end()
            );
        }
        grpc::check_status(response.headers())?;
        Ok(response.into_body())
    }

    /// Sends a JSON request, and returns the whole response body without decoding it.
    pub async fn call(&mut self, method: Method, path: &str, body: String) -> Result<Bytes> {
        let content_type = if method == Method::PATCH {
            MERGE_PATCH
        } else {
            JSON
        };
        let request = Request {
            is_write: method != Method::GET,
            method,
            path: path.to_owned(),
            content_type,
            body: body.into(),
        };
        read(self.send(&request, JSON).await?).await
    }

    pub async fn list(&mut self, path: &str) -> Result<List> {
        let body = self.call(Method::GET, path, String::new()).await?;
        serde_json::from_slice(&body).with_context(|| format!("decoding the list {path}"))
    }

    pub async fn resource_version(&mut self, collection: &str) -> Result<String> {
        let list = self.list(&format!("{collection}?limit=1")).await?;
        Ok(list.metadata.resource_version)
    }
}

/// Receives a body without keeping it, and returns its length.
pub async fn discard(mut body: Incoming) -> Result<usize> {
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        let frame = frame?;
        length += frame.data_ref().map_or(0, Bytes::len);
        if let Some(trailers) = frame.trailers_ref() {
            grpc::check_status(trailers)?;
        }
    }
    Ok(length)
}

async fn read(body: Incoming) -> Result<Bytes> {
    Ok(body.collect().await?.to_bytes())
}

async fn handshake(endpoint: &Endpoint) -> Result<http1::SendRequest<Full<Bytes>>> {
    let stream = endpoint.connect("http/1.1").await?;
    let (sender, connection) = http1::handshake::<_, Full<Bytes>>(stream).await?;
    // The task ends when the sender and its response are dropped.
    tokio::spawn(connection);
    Ok(sender)
}
