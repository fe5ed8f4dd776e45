//! Tests how a server's `Dialer` connects to nodes, which listen on loopback.
//!
//! A node *offers* a tunnel, through which the server can connect back to it. The server declines
//! the offer if a probe shows that it can reach the node directly.

use crate::node::Tunnel;
use crate::protocol::Offer;
use crate::{Connection, Dialer, Node};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The source address of an offer that has passed through NAT, and so is not the node's own.
const NAT_ADDRESS: [u8; 4] = [192, 0, 2, 1];
const OFFER_PERIOD: Duration = Duration::from_secs(3600);

struct Cluster {
    issuer: Issuer<'static, KeyPair>,
    dialer: Dialer,
}

impl Cluster {
    fn new() -> Self {
        let _ = caravel_tls::provider().install_default();
        let (mut params, key) = (
            CertificateParams::default(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let mut roots = rustls::RootCertStore::empty();
        let ca = params.self_signed(&key).unwrap();
        roots.add(ca.der().clone()).unwrap();
        let tls = caravel_tls::client().with_root_certificates(roots);
        Self {
            issuer: Issuer::new(params, key),
            dialer: Dialer::new(Arc::new(tls.with_no_client_auth())),
        }
    }

    /// Starts a fake API with the certificate of the node `name`, and returns its address. On each
    /// connection, the API sends that name and then endless zeros.
    async fn start_api(&self, name: &'static str) -> SocketAddr {
        let mut params = CertificateParams::new([name.into(), "127.0.0.1".into()]).unwrap();
        (params.distinguished_name).push(DnType::CommonName, format!("system:node:{name}"));
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let chain = vec![params.signed_by(&key, &self.issuer).unwrap().der().clone()];
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let tls = caravel_tls::server().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(chain, key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let handshake = tokio_rustls::TlsAcceptor::from(tls.clone()).accept(stream);
                tokio::spawn(async move {
                    let mut stream = handshake.await?;
                    stream.write_all(name.as_bytes()).await?;
                    tokio::io::copy(&mut tokio::io::repeat(0), &mut stream).await
                });
            }
        });
        address
    }

    /// Whether the server accepts an offer that arrives from the address `source`. `open` has the
    /// IDs of the tunnels that the node already has.
    async fn accepts_offer(&self, node: &Node, source: impl Into<IpAddr>, open: &[u64]) -> bool {
        let open = open.to_vec();
        let offer = Offer { id: 0, open };
        let considered = self
            .dialer
            .consider(node, source.into(), &offer, OFFER_PERIOD);
        considered.await.unwrap().is_some()
    }

    /// Opens the tunnel with the ID `id` to `api`. Returns the node's end, and a token that makes
    /// the server close the tunnel.
    async fn open_tunnel(
        &self,
        node: &Node,
        id: u64,
        api: SocketAddr,
    ) -> (Tunnel, CancellationToken) {
        let offer = Offer { id, open: vec![] };
        let considered = self
            .dialer
            .consider(node, NAT_ADDRESS.into(), &offer, OFFER_PERIOD);
        let reservation = considered.await.unwrap().unwrap();
        let (server_end, node_end) = tokio::io::duplex(64 << 10);
        let revoke = CancellationToken::new();
        tokio::spawn(reservation.run(server_end, revoke.clone().cancelled_owned()));
        // Wait until the server has registered the tunnel, after which it declines further offers.
        while self.accepts_offer(node, NAT_ADDRESS, &[id]).await {
            tokio::task::yield_now().await;
        }
        (Tunnel::serve(node_end, api), revoke)
    }

    /// Connects to a node, and checks that the API which responds sends that node's name.
    async fn connect(&self, node: &Node) -> Connection {
        let mut connection = self.dialer.connect(node).await.unwrap();
        let first = connection.stream.read_u8().await.unwrap();
        assert_eq!([first], node.name.as_bytes());
        connection
    }
}

fn node(name: &str, at: SocketAddr) -> Node {
    Node {
        name: name.into(),
        host: at.ip().to_string(),
        port: at.port(),
    }
}

async fn read_one_mib(connection: &mut Connection) -> std::io::Result<usize> {
    connection.stream.read_exact(&mut vec![0; 1 << 20]).await
}

#[tokio::test]
async fn nodes_with_the_same_address_are_distinguished_by_their_certificates() {
    let cluster = Cluster::new();
    let shared = cluster.start_api("a").await;
    let [a, b, c] = ["a", "b", "c"].map(|name| node(name, shared));
    let error = cluster.dialer.connect(&b).await.err().unwrap();
    assert_eq!(error.to_string(), "this is node a, not b");
    let _b = cluster
        .open_tunnel(&b, 1, cluster.start_api("b").await)
        .await;
    assert!(cluster.connect(&b).await.is_tunnelled);
    assert!(!cluster.connect(&a).await.is_tunnelled);
    // A tunnel to another node's API is rejected too.
    let _c = cluster.open_tunnel(&c, 2, shared).await;
    assert!(cluster.dialer.connect(&c).await.is_err());
}

#[tokio::test]
async fn the_server_does_not_probe_an_address_that_the_offer_did_not_come_from() {
    let cluster = Cluster::new();
    let bystander = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    bystander.set_nonblocking(true).unwrap();
    let a = node("a", bystander.local_addr().unwrap());
    let _a = cluster
        .open_tunnel(&a, 1, cluster.start_api("a").await)
        .await;
    cluster.connect(&a).await;
    assert!(bystander.accept().is_err());
}

#[tokio::test]
async fn the_tunnel_of_a_directly_reachable_node_closes_after_its_last_stream() {
    let cluster = Cluster::new();
    let api = cluster.start_api("a").await;
    let a = node("a", api);
    let (tunnel, _) = cluster.open_tunnel(&a, 1, api).await;
    let mut session = cluster.connect(&a).await;
    // An offer from the node's own address makes the server probe the node, and decline the offer
    // if the probe succeeds. Retry, because a probe can time out on a busy machine.
    while cluster.accepts_offer(&a, api.ip(), &[]).await {}
    assert!(!cluster.accepts_offer(&a, NAT_ADDRESS, &[]).await);
    assert!(!cluster.connect(&a).await.is_tunnelled);
    read_one_mib(&mut session).await.unwrap();
    drop(session);
    tunnel.closed().cancelled().await;
}

/// Streams that nobody reads do not block the other streams of the same tunnel.
#[tokio::test]
async fn unread_tunnel_streams_do_not_block_other_streams() {
    let cluster = Cluster::new();
    let api = cluster.start_api("a").await;
    let a = node("a", api);
    let _a = cluster.open_tunnel(&a, 1, api).await;
    let mut unread = Vec::new();
    for _ in 0..20 {
        unread.push(cluster.connect(&a).await);
    }
    let mut reader = cluster.connect(&a).await;
    for _ in 0..8 {
        read_one_mib(&mut reader).await.unwrap();
    }
    read_one_mib(&mut unread[0]).await.unwrap();
}

/// A node's new tunnel replaces its old tunnel, and revoking a tunnel closes the tunnel's streams.
#[tokio::test]
async fn a_new_tunnel_replaces_the_old_one_and_revoking_a_tunnel_closes_its_streams() {
    let cluster = Cluster::new();
    let api = cluster.start_api("a").await;
    let a = node("a", api);
    let (first, _) = cluster.open_tunnel(&a, 1, api).await;
    let (second, revoke) = cluster.open_tunnel(&a, 2, api).await;
    first.closed().cancelled().await;
    let mut session = cluster.connect(&a).await;
    revoke.cancel();
    second.closed().cancelled().await;
    assert!(read_one_mib(&mut session).await.is_err());
}

#[tokio::test]
async fn a_connection_waits_for_a_node_that_reconnects() {
    let cluster = Cluster::new();
    let api = cluster.start_api("a").await;
    let a = node("a", api);
    drop(cluster.open_tunnel(&a, 1, api).await);
    let (connection, _a) = tokio::join!(cluster.connect(&a), cluster.open_tunnel(&a, 2, api));
    assert!(connection.is_tunnelled);
}
