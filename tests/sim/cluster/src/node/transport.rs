//! The transport of a node's `kube::Client` over the simulated network, which also injects faults
//! into the node's writes. As over TCP, the parts of a response arrive in order, and a cut link
//! only delays them.

use std::io;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use caravel_apiserver::full_body;
use caravel_auth::UserInfo;
use caravel_client::ConnectError;
use caravel_node_state::api::{Connector, Transport};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tower::BoxError;

use super::balancer::Connection;
use crate::cluster::world::{LEASE_WRITER, World};
use crate::host::HostId;
use crate::story::WriteFault;

/// An injected write fault applies to the writers with a given name. A node has this name for all
/// its writes, except for those of Leases, for which it is `LEASE_WRITER`.
const WRITER: &str = "kubelet";

type Body = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;

/// One message of a streamed response.
enum Part {
    Head(http::response::Parts),
    Data(Bytes),
    End,
}

#[derive(Clone)]
pub struct NodeTransport {
    /// The shared state of the simulation, including its network.
    pub world: World,
    pub host: HostId,
    pub user: UserInfo,
    /// The server that the node's load balancer has currently chosen.
    pub connection: watch::Receiver<Option<Connection>>,
}

#[async_trait]
impl Connector for NodeTransport {
    async fn connect(&self, _: Transport) -> Result<kube::Client, ConnectError> {
        let transport = self.clone();
        let service = tower::service_fn(move |request| transport.clone().send(request).boxed());
        Ok(kube::Client::new(service, "default"))
    }

    /// The node agent sees only one address, that of its load balancer.
    fn has_several_servers(&self) -> bool {
        false
    }
}

impl NodeTransport {
    /// Sends a request from the node. It starts `serve` on the server, which sends the response
    /// back in [`Part`]s. Returns when the response's head has arrived; the body follows as a
    /// stream.
    async fn send(self, request: Request<kube::client::Body>) -> Result<Response<Body>, BoxError> {
        let (mut head, body) = request.into_parts();
        let is_write = head.method != Method::GET;
        let writer = if head.uri.path().contains("/leases") {
            LEASE_WRITER
        } else {
            WRITER
        };
        let injects = |fault| is_write && self.world.lock().injects(writer, fault);
        head.extensions.insert(self.user.clone());
        let request = Request::from_parts(head, body.collect_bytes().await?);
        let connection = self.connection.borrow().clone();
        // The request fails if no server is ready, or if a fault loses the request.
        let connection = match connection {
            Some(connection) if !injects(WriteFault::RequestLost) => connection,
            _ => {
                tokio::time::sleep(Duration::from_secs(1)).await;
                return Err(reset().into());
            }
        };
        if injects(WriteFault::Refused) {
            tokio::time::sleep(Duration::from_millis(20)).await;
            return Ok(refusal()?);
        }
        let delay =
            injects(WriteFault::Slow).then(|| Duration::from_millis(rand::random_range(1..20_000)));
        let (sender, parts) = mpsc::unbounded_channel();
        let mut incoming = Incoming {
            parts,
            closed: connection.closed.clone(),
        };
        let server = HostId::Server(connection.server);
        let serve = self
            .clone()
            .serve(connection, request, delay, sender)
            .boxed();
        // A message is a closure that runs on the receiving host when it arrives.
        let message = Box::new(move || drop(tokio::spawn(serve)));
        self.world
            .lock()
            .network
            .send_after(Duration::ZERO, self.host, server, message);
        match incoming.next().await {
            // With `ResponseLost`, the server has handled the write, but the node sees a reset.
            Some(Part::Head(head)) if !injects(WriteFault::ResponseLost) => {
                Ok(Response::from_parts(head, incoming.into_body()))
            }
            _ => Err(reset().into()),
        }
    }

    /// Handles the request on the server, even if the node has stopped waiting for the response.
    async fn serve(
        self,
        connection: Connection,
        request: Request<Bytes>,
        delay: Option<Duration>,
        to_node: mpsc::UnboundedSender<Part>,
    ) {
        // The request is lost if the server has restarted since it accepted the connection.
        if !connection.is_same_process(&self.world.lock()) {
            return;
        }
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        // The arrival time of the previous part, which the next part must not overtake.
        let mut arrival = Duration::ZERO;
        let mut send = |part| {
            let (to_node, server) = (to_node.clone(), HostId::Server(connection.server));
            let message = Box::new(move || drop(to_node.send(part)));
            arrival = self
                .world
                .lock()
                .network
                .send_after(arrival, server, self.host, message);
        };
        let response = connection.api.handle(request.map(full_body)).boxed();
        let (head, mut body) = response.await.into_parts();
        send(Part::Head(head));
        while !to_node.is_closed() {
            match body.frame().await {
                Some(Ok(frame)) => send(Part::Data(frame.into_data().unwrap_or_default())),
                Some(Err(_)) => return,
                None => return send(Part::End),
            }
        }
    }
}

/// The node's end of a response. It ends early if the load balancer closes the connection.
struct Incoming {
    parts: mpsc::UnboundedReceiver<Part>,
    closed: CancellationToken,
}

impl Incoming {
    async fn next(&mut self) -> Option<Part> {
        self.closed.run_until_cancelled(self.parts.recv()).await?
    }

    fn into_body(self) -> Body {
        let frames = futures::stream::try_unfold(self, |mut incoming| async move {
            match incoming.next().await {
                Some(Part::Data(data)) => Ok(Some((Frame::data(data), incoming))),
                Some(Part::End) => Ok(None),
                _ => Err(reset()),
            }
        });
        StreamBody::new(frames.boxed())
    }
}

fn reset() -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}

fn refusal() -> http::Result<Response<Body>> {
    let status = json!({ "kind": "Status", "status": "Failure", "code": 403, "reason": "Forbidden", "message": "a webhook denied the request" });
    let frames = futures::stream::iter([Ok(Frame::data(status.to_string().into()))]);
    Response::builder()
        .status(403)
        .body(StreamBody::new(frames.boxed()))
}
