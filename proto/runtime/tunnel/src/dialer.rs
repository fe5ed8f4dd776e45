//! Opens TLS connections from a server to a node's API, and decides which nodes need a tunnel for
//! that.
//!
//! A *tunnel* is a connection that a node opens to a server, and through which the server can
//! connect back. Each node periodically *offers* one. The server accepts only if it cannot reach
//! the node directly, which it *probes* by connecting to it.
//!
//! Machines in different networks can have the same private address, so an address does not
//! identify a node. A connection is therefore rejected if its certificate names another node.

use crate::protocol::Offer;
use crate::tunnels::{self, Reservation, Tunnels};
use crate::{Io, multiplex};
use caravel_host::shares::OverShare;
use parking_lot::Mutex;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::ServerName;
use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer as _, X509Certificate};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to delay an error from a tunnel. If the tunnel is marked as failed in that time,
/// [`Dialer::connect`] waits for its replacement instead of returning the error.
const TUNNEL_FAILURE_DELAY: Duration = Duration::from_secs(1);

pub type Stream = Box<dyn Io>;

/// A node, and the address that it reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    pub host: String,
    pub port: u16,
}

pub struct Connection {
    pub stream: Stream,
    pub is_tunnelled: bool,
    /// Whether the subject of the peer's certificate is the node. This is false if the peer has the
    /// certificate of a control-plane server, whose subject names no node.
    pub names_node: bool,
    /// The `notBefore` and `notAfter` of the node's certificate, in Unix time.
    pub validity: (i64, i64),
}

/// Connects to nodes. Clones share their tunnels.
#[derive(Clone)]
pub struct Dialer {
    tls: TlsConnector,
    tunnels: Tunnels,
    /// For each node, the address at which a probe reached it, and when that result expires.
    successful_probes: Arc<Mutex<HashMap<String, (String, Instant)>>>,
    #[cfg(feature = "test-hooks")]
    fake: Option<crate::fake::Nodes>,
}

impl Dialer {
    /// `tls` trusts the cluster's CA, and has a certificate that nodes accept.
    #[must_use]
    pub fn new(tls: Arc<rustls::ClientConfig>) -> Self {
        Self {
            tls: tls.into(),
            tunnels: Tunnels::new(),
            successful_probes: Arc::default(),
            #[cfg(feature = "test-hooks")]
            fake: None,
        }
    }

    /// A clone that checks the nodes' certificates with `verifier`.
    #[must_use]
    pub fn with_verifier(&self, verifier: Arc<dyn ServerCertVerifier>) -> Self {
        let mut config = rustls::ClientConfig::clone(self.tls.config());
        config.dangerous().set_certificate_verifier(verifier);
        // Disable resumption. The session cache is shared with the original dialer, which must not
        // resume a session that only `verifier` has checked.
        config.resumption = rustls::client::Resumption::disabled();
        Self {
            tls: Arc::new(config).into(),
            ..self.clone()
        }
    }

    /// Sends all requests to `nodes` instead of the network.
    #[cfg(feature = "test-hooks")]
    #[must_use]
    pub fn with_fake(mut self, nodes: crate::fake::Nodes) -> Self {
        self.fake = Some(nodes);
        self
    }

    /// Connects through the node's tunnel if it has one, and directly otherwise. It starts over if
    /// a tunnel opens or fails during the attempt. The caller sets the deadline.
    ///
    /// # Errors
    /// A node that cannot be reached, or a failed handshake.
    pub async fn connect(&self, node: &Node) -> io::Result<Connection> {
        loop {
            let entry = self.tunnels.get(&node.name);
            // Completes when the node's tunnel opens, fails or is replaced.
            let tunnel_changed =
                (self.tunnels).changed(&node.name, tunnels::id_and_is_open(entry.as_ref()));
            let attempt = Box::pin(async {
                match entry.map(|entry| entry.sender) {
                    // The node has no tunnel.
                    None => self.connect_directly(node).await,
                    // The tunnel is open, and `sender` opens streams in it.
                    Some(Some(sender)) => self.connect_through_tunnel(sender, node).await,
                    // The tunnel has failed, and the node is expected to open a new one. If it
                    // does not, the entry is removed after a while, and the loop connects directly.
                    Some(None) => std::future::pending().await,
                }
            });
            tokio::select! {
                biased;
                result = attempt => return result,
                () = tunnel_changed => {}
            }
        }
    }

    async fn connect_directly(&self, node: &Node) -> io::Result<Connection> {
        #[cfg(feature = "test-hooks")]
        if let Some(nodes) = &self.fake {
            return Ok(Connection {
                stream: Box::new(nodes.connect(&node.name)),
                is_tunnelled: false,
                names_node: true,
                validity: (0, u32::MAX.into()),
            });
        }
        let stream = connect_tcp(&node.host, node.port).await?;
        let name = ServerName::try_from(node.host.clone()).map_err(io::Error::other)?;
        self.handshake(Box::new(stream), name, node, false).await
    }

    async fn connect_through_tunnel(
        &self,
        sender: multiplex::Sender,
        node: &Node,
    ) -> io::Result<Connection> {
        let attempt = async {
            // Verify the certificate against the node's name. The node's address may be missing
            // from the certificate, if another machine has the same address. Use the address only
            // for a name such as `1`, which is not a valid DNS name.
            let name = match ServerName::try_from(node.name.clone()) {
                Ok(name @ ServerName::DnsName(_)) => name,
                _ => ServerName::try_from(node.host.clone()).map_err(io::Error::other)?,
            };
            let stream = multiplex::open(sender).await?;
            self.handshake(Box::new(stream), name, node, true).await
        };
        let error = match attempt.await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        // `ConnectionRefused` comes from the node's end, so the tunnel works. Any other error may
        // mean that the tunnel is failing. Then `connect` cancels this sleep and starts over.
        if error.kind() != io::ErrorKind::ConnectionRefused {
            sleep(TUNNEL_FAILURE_DELAY).await;
        }
        let message = format!("through the tunnel of node {}: {error}", node.name);
        Err(io::Error::new(error.kind(), message))
    }

    /// Runs the TLS handshake for the server name `name`, and rejects a certificate whose subject
    /// is a node other than `node`.
    async fn handshake(
        &self,
        io: Box<dyn Io>,
        name: ServerName<'static>,
        node: &Node,
        is_tunnelled: bool,
    ) -> io::Result<Connection> {
        let stream = self.tls.connect(name, io).await?;
        let chain = stream.get_ref().1.peer_certificates();
        let leaf = chain.and_then(<[_]>::first);
        let leaf = leaf.ok_or_else(|| io::Error::other("it has no certificate"))?;
        let (_, leaf) = X509Certificate::from_der(leaf).map_err(io::Error::other)?;
        let owner = (leaf.subject().iter_common_name())
            .find_map(|name| name.as_str().ok()?.strip_prefix("system:node:"));
        if let Some(other) = owner.filter(|owner| *owner != node.name) {
            let message = format!("this is node {other}, not {}", node.name);
            return Err(io::Error::other(message));
        }
        let names_node = owner.is_some();
        let validity = leaf.validity();
        let validity = (
            validity.not_before.timestamp(),
            validity.not_after.timestamp(),
        );
        Ok(Connection {
            stream: Box::new(stream),
            is_tunnelled,
            names_node,
            validity,
        })
    }

    /// Decides whether to accept a tunnel offer that came from `source` and is repeated every
    /// `period`. Returns the memory reserved for the tunnel, or `None` if no new tunnel is needed.
    ///
    /// The node's address is only probed if the offer came from that address, so a node cannot
    /// direct the probe at another machine. The exception is an offer from loopback, which comes
    /// from this server's own machine.
    ///
    /// # Errors
    /// This server has as many tunnels as its memory allows.
    pub async fn consider(
        &self,
        node: &Node,
        source: IpAddr,
        offer: &Offer,
        period: Duration,
    ) -> Result<Option<Reservation>, OverShare> {
        let source = source.to_canonical();
        let is_direct = if source.is_loopback() || node.host.parse() == Ok(source) {
            self.probe(node, period).await
        } else {
            // The offer came through NAT or a proxy, so use the result of a recent probe. A node
            // behind a proxy also sends offers straight to this server, and those trigger a probe.
            let successful_probes = self.successful_probes.lock();
            (successful_probes.get(&node.name))
                .is_some_and(|(host, until)| *host == node.host && Instant::now() < *until)
        };
        if is_direct {
            // An existing tunnel is no longer needed, and closes after its last stream.
            self.tunnels.retire(&node.name);
            return Ok(None);
        }
        let current = self.tunnels.get(&node.name);
        // `offer.open` lists the node's open tunnels. One of them may already lead to this server.
        let has_working_tunnel =
            current.is_some_and(|entry| entry.sender.is_some() && offer.open.contains(&entry.id));
        if has_working_tunnel {
            return Ok(None);
        }
        self.tunnels.reserve(&node.name, offer.id).map(Some)
    }

    /// Returns whether the node is reachable directly. A success is remembered for two periods.
    async fn probe(&self, node: &Node, period: Duration) -> bool {
        let attempt = timeout(PROBE_TIMEOUT, Box::pin(self.connect_directly(node))).await;
        let is_reached = matches!(attempt, Ok(Ok(_)));
        let mut successful_probes = self.successful_probes.lock();
        if is_reached {
            let until = Instant::now() + 2 * period;
            successful_probes.insert(node.name.clone(), (node.host.clone(), until));
        } else {
            successful_probes.remove(&node.name);
        }
        is_reached
    }

    /// Forgets the expired results of probes.
    pub fn sweep(&self) {
        let now = Instant::now();
        self.successful_probes
            .lock()
            .retain(|_, (_, until)| now < *until);
    }
}

/// Connects with TCP keepalive, so that an idle exec session or log stream ends within a minute if
/// its node goes silent.
async fn connect_tcp(host: &str, port: u16) -> io::Result<tokio::net::TcpStream> {
    let stream = caravel_host::net::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(std::time::Duration::from_secs(15))
        .with_interval(std::time::Duration::from_secs(5));
    socket2::SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn a_direct_connection_has_tcp_keepalive() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let stream = super::connect_tcp("127.0.0.1", port).await.unwrap();
        assert!(socket2::SockRef::from(&stream).keepalive().unwrap());
    }
}
