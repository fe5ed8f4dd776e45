//! Sends a request to a host, or to a ready endpoint of a Service. [`Outbound`] has what all such
//! requests of the API server share, including the connection pool.
//!
//! [`Backend::send`] works in these steps:
//!
//! 1. `addresses` resolves the backend to a host, or to the Service's endpoints in random order.
//! 2. If the pool has a connection to the first address, the request is sent on that connection.
//! 3. Otherwise `dial` opens a TLS connection, and `open` starts HTTP/1.1 on it.
//! 4. If no connection can be opened, the next address is tried from step 2.

use super::tls::Tls;
use crate::connection::body::{Body, BoxError, full};
use crate::connection::spawn;
use crate::outbound::Outbound;
use crate::outbound::pod_network::{self, Address};
use bytes::Bytes;
use caravel_api::ObjectName;
use caravel_store::Snapshot;
use futures::TryFutureExt as _;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Service;
use rustls::pki_types::ServerName;
use std::time::Duration;

/// How many endpoints one request tries.
const MAX_ENDPOINTS_TRIED: usize = 3;
/// The connect timeout for one endpoint of a Service. A host outside the cluster gets a longer
/// timeout.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(4);

/// Why a backend is unavailable: a reason for an APIService's condition `Available`, and a message.
pub(crate) type Unavailable = (&'static str, String);
/// The reason for a backend that has an address, but cannot be reached or does not respond.
pub(crate) const NO_RESPONSE: &str = "FailedDiscoveryCheck";

type Stream = tokio_rustls::client::TlsStream<Box<dyn caravel_http::Stream>>;

pub(crate) enum Location {
    Service(ObjectName, i32),
    /// `host:port`
    Host(String),
}

/// A server that the API server calls: its location and its TLS settings.
pub(crate) struct Backend {
    pub location: Location,
    pub tls: Tls,
}

impl Backend {
    /// Opens a connection outside the pool, for upgrades and health checks.
    pub(crate) async fn connect(&self, outbound: &Outbound) -> Result<Stream, Unavailable> {
        let mut last_error = String::new();
        for address in self
            .addresses(&outbound.store.snapshot())?
            .iter()
            .take(MAX_ENDPOINTS_TRIED)
        {
            match self.dial(outbound, address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error.to_string(),
            }
        }
        Err((NO_RESPONSE, last_error))
    }

    /// Sends a request, on a pooled connection if there is one.
    ///
    /// The backend may close a pooled connection just as it is used. The request is then retried on
    /// a new connection if no part of the request was written yet. The request is also retried if
    /// the caller passes a copy of the body as `replay`, which declares that the request is safe to
    /// repeat.
    pub(crate) async fn send(
        &self,
        outbound: &Outbound,
        mut request: Request<Body>,
        replay: Option<Bytes>,
    ) -> Result<Response<Incoming>, Unavailable> {
        let mut last_error = String::new();
        for address in self
            .addresses(&outbound.store.snapshot())?
            .iter()
            .take(MAX_ENDPOINTS_TRIED)
        {
            let epoch = (self.tls.front_proxy).then(|| front_proxy_epoch(outbound));
            let key = (address.host_port.clone(), self.tls.clone(), epoch);
            if let Some(mut sender) = outbound.connections.take(&key) {
                let replayed = replay.clone().map(|body| copy(&request, body));
                match sender.try_send_request(request).await {
                    Ok(response) => {
                        outbound.connections.put(key, sender);
                        return Ok(response);
                    }
                    // `take_message` returns the request if no part of it was written.
                    Err(mut error) => match error.take_message().or(replayed) {
                        Some(again) => request = again,
                        None => return Err((NO_RESPONSE, error.into_error().to_string())),
                    },
                }
            }
            match self.open(outbound, address).await {
                // A failure on a new connection is final, because the backend may have received the
                // request.
                Ok(mut sender) => {
                    let response = sender.send_request(request).await;
                    outbound.connections.put(key, sender);
                    return response.map_err(|error| (NO_RESPONSE, error.to_string()));
                }
                Err(error) => last_error = error.to_string(),
            }
        }
        Err((NO_RESPONSE, last_error))
    }

    async fn open(&self, outbound: &Outbound, to: &Address) -> Result<SendRequest<Body>, BoxError> {
        let stream = Box::new(self.dial(outbound, to).await?);
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        spawn::drive(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection to a backend closed");
            }
        });
        Ok(sender)
    }

    /// Opens a TLS connection to one address, within a timeout.
    async fn dial(&self, outbound: &Outbound, to: &Address) -> Result<Stream, BoxError> {
        let dial = Box::pin(async {
            let connector =
                tokio_rustls::TlsConnector::from(self.tls.config(&outbound.front_proxy_tls)?);
            let name = ServerName::try_from(self.tls.server_name.clone())?;
            let secure = |stream: Box<dyn caravel_http::Stream>| {
                let handshake = connector.connect(name.clone(), stream);
                handshake.map_err(|error| std::io::Error::other(format!("tls: {error}")))
            };
            let stream = match (&to.node, &self.location) {
                // The address belongs to a pod that runs on `node`.
                (Some(node), _) => {
                    secure(pod_network::connect(&outbound.nodes, node, &to.host_port).await?).await
                }
                // A host outside the cluster may be reached through an HTTP proxy.
                (None, Location::Host(_)) => caravel_http::connect(&to.host_port, secure).await,
                // A Service's name is in the cluster's domain, so an HTTP proxy is bypassed.
                (None, Location::Service(..)) => {
                    secure(caravel_http::connect_directly(&to.host_port).await?).await
                }
            };
            Ok::<_, BoxError>(stream?)
        });
        // A Service of the type ExternalName has a host name instead, and gets the longer timeout.
        let is_ip_address = to.host_port.parse::<std::net::SocketAddr>().is_ok();
        let limit = match self.location {
            Location::Service(..) if is_ip_address => ENDPOINT_TIMEOUT,
            _ => caravel_http::CONNECT_TIMEOUT,
        };
        let dialled = tokio::time::timeout(limit, dial).await;
        dialled.map_err(|_| format!("dial tcp {}: i/o timeout", to.host_port))?
    }

    fn addresses(&self, snapshot: &Snapshot) -> Result<Vec<Address>, Unavailable> {
        let direct = |host_port| {
            Ok(vec![Address {
                host_port,
                node: None,
            }])
        };
        let (name, port) = match &self.location {
            Location::Host(host_port) => return direct(host_port.clone()),
            Location::Service(name, port) => (name, *port),
        };
        let description = format!("service/{} in {:?}", name.name, name.namespace);
        let service = snapshot.get::<Service>(name).ok().flatten();
        let spec = service.as_ref().and_then(|service| service.spec.as_ref());
        let spec =
            spec.ok_or_else(|| ("ServiceNotFound", format!("{description} is not present")))?;
        if let (Some("ExternalName"), Some(host)) = (spec.type_.as_deref(), &spec.external_name) {
            return direct(format!("{host}:{port}"));
        }
        let service_port = spec
            .ports
            .iter()
            .flatten()
            .find(|service_port| service_port.port == port);
        let service_port = service_port.ok_or_else(|| {
            (
                "ServicePortError",
                format!("{description} is not listening on port {port}"),
            )
        })?;
        // EndpointSlices refer to a Service's port by its name, not by its number.
        let port_name = service_port.name.as_deref().unwrap_or_default();
        let found = pod_network::endpoints(snapshot, name, port_name);
        if found.is_empty() {
            return Err((
                "MissingEndpoints",
                format!(
                    "endpoints for {description} have no addresses with port name {port_name:?}"
                ),
            ));
        }
        Ok(found)
    }
}

/// A part of the pool's key for connections that present the front-proxy client certificate. The
/// value changes when the front-proxy CA changes, and also every 30 days. A change forces new
/// connections, so that no pooled connection outlives its client certificate.
fn front_proxy_epoch(outbound: &Outbound) -> String {
    let month = caravel_api::time::now().as_second() / (30 * 86_400);
    format!("{month} {}", outbound.authority.cas().front_proxy.bundle())
}

fn copy(request: &Request<Body>, body: Bytes) -> Request<Body> {
    let mut copy = Request::new(full(body));
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    copy
}
