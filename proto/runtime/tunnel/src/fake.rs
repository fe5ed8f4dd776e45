//! Fake nodes for the simulated cluster. A handler function responds to each HTTP request that a
//! server sends to a node, without TLS or sockets.
//!
//! Each connection has a task, which ends when the client drops its stream.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use tokio::io::DuplexStream;

const BUFFER: usize = 64 << 10;

type Responding = Pin<Box<dyn Future<Output = io::Result<Response<Bytes>>> + Send>>;
type Handler = dyn Fn(String, Request<Bytes>) -> Responding + Send + Sync;

#[derive(Clone)]
pub struct Nodes(Arc<Handler>);

impl Nodes {
    /// `handler` gets the node's name and the request, and runs in a task of the simulated server
    /// that sent the request. If the handler fails, the connection is closed.
    pub fn new<F>(handler: impl Fn(String, Request<Bytes>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<Response<Bytes>>> + Send + 'static,
    {
        Self(Arc::new(move |node, request| {
            Box::pin(handler(node, request))
        }))
    }

    pub(crate) fn connect(&self, node: &str) -> DuplexStream {
        let (client, server) = tokio::io::duplex(BUFFER);
        let nodes = self.clone();
        let node = node.to_owned();
        let service = service_fn(move |request| nodes.clone().respond(node.clone(), request));
        let connection = http1::Builder::new()
            .auto_date_header(false)
            .serve_connection(TokioIo::new(server), service);
        caravel_host::spawn(connection);
        client
    }

    async fn respond(
        self,
        node: String,
        request: Request<Incoming>,
    ) -> io::Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?;
        let response = (self.0)(node, Request::from_parts(head, body.to_bytes())).await?;
        Ok(response.map(Full::new))
    }
}

impl Default for Nodes {
    /// No node can be reached.
    fn default() -> Self {
        Self::new(|_, _| async { Err(io::ErrorKind::HostUnreachable.into()) })
    }
}
