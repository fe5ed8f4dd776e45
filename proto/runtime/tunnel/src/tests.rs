//! A dialer and nodes on loopback. A node's API sends its name, and then bytes without end.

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

const NAT: [u8; 4] = [192, 0, 2, 1];
const PERIOD: Duration = Duration::from_secs(3600);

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

    async fn api(&self, name: &'static str) -> SocketAddr {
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

    async fn wants(&self, node: &Node, source: impl Into<IpAddr>, open: &[u64]) -> bool {
        let open = open.to_vec();
        let offer = Offer { id: 0, open };
        let considered = self.dialer.consider(node, source.into(), &offer, PERIOD);
        considered.await.unwrap().is_some()
    }

    /// The node's end of a new tunnel to `api`, and what revokes it.
    async fn open(&self, node: &Node, id: u64, api: SocketAddr) -> (Tunnel, CancellationToken) {
        let offer = Offer { id, open: vec![] };
        let considered = self.dialer.consider(node, NAT.into(), &offer, PERIOD);
        let reservation = considered.await.unwrap().unwrap();
        let (near, far) = tokio::io::duplex(64 << 10);
        let revoke = CancellationToken::new();
        tokio::spawn(reservation.run(near, revoke.clone().cancelled_owned()));
        while self.wants(node, NAT, &[id]).await {
            tokio::task::yield_now().await;
        }
        (Tunnel::serve(far, api), revoke)
    }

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

async fn read_much(connection: &mut Connection) -> std::io::Result<usize> {
    connection.stream.read_exact(&mut vec![0; 1 << 20]).await
}

#[tokio::test]
async fn nodes_with_one_address_are_told_apart() {
    let cluster = Cluster::new();
    let shared = cluster.api("a").await;
    let [a, b, c] = ["a", "b", "c"].map(|name| node(name, shared));
    let error = cluster.dialer.connect(&b).await.err().unwrap();
    assert_eq!(error.to_string(), "this is node a, not b");
    let _b = cluster.open(&b, 1, cluster.api("b").await).await;
    assert!(cluster.connect(&b).await.is_tunnelled);
    assert!(!cluster.connect(&a).await.is_tunnelled);
    // A tunnel that leads to another node's API is of no use either.
    let _c = cluster.open(&c, 2, shared).await;
    assert!(cluster.dialer.connect(&c).await.is_err());
}

#[tokio::test]
async fn an_offer_from_elsewhere_makes_the_server_dial_nothing() {
    let cluster = Cluster::new();
    let bystander = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    bystander.set_nonblocking(true).unwrap();
    let a = node("a", bystander.local_addr().unwrap());
    let _a = cluster.open(&a, 1, cluster.api("a").await).await;
    cluster.connect(&a).await;
    assert!(bystander.accept().is_err());
}

#[tokio::test]
async fn a_node_that_is_reached_directly_loses_its_tunnel_after_the_last_stream() {
    let cluster = Cluster::new();
    let api = cluster.api("a").await;
    let a = node("a", api);
    let (tunnel, _) = cluster.open(&a, 1, api).await;
    let mut session = cluster.connect(&a).await;
    // A probe can time out on a busy machine.
    while cluster.wants(&a, api.ip(), &[]).await {}
    assert!(!cluster.wants(&a, NAT, &[]).await);
    assert!(!cluster.connect(&a).await.is_tunnelled);
    read_much(&mut session).await.unwrap();
    drop(session);
    tunnel.closed().cancelled().await;
}

#[tokio::test]
async fn unread_streams_block_no_other() {
    let cluster = Cluster::new();
    let api = cluster.api("a").await;
    let a = node("a", api);
    let _a = cluster.open(&a, 1, api).await;
    let mut unread = Vec::new();
    for _ in 0..20 {
        unread.push(cluster.connect(&a).await);
    }
    let mut reader = cluster.connect(&a).await;
    for _ in 0..8 {
        read_much(&mut reader).await.unwrap();
    }
    read_much(&mut unread[0]).await.unwrap();
}

#[tokio::test]
async fn a_node_has_one_tunnel_and_a_revoked_one_ends_its_streams() {
    let cluster = Cluster::new();
    let api = cluster.api("a").await;
    let a = node("a", api);
    let (first, _) = cluster.open(&a, 1, api).await;
    let (second, revoke) = cluster.open(&a, 2, api).await;
    first.closed().cancelled().await;
    let mut session = cluster.connect(&a).await;
    revoke.cancel();
    second.closed().cancelled().await;
    assert!(read_much(&mut session).await.is_err());
}

#[tokio::test]
async fn a_connection_waits_for_a_node_that_reconnects() {
    let cluster = Cluster::new();
    let api = cluster.api("a").await;
    let a = node("a", api);
    drop(cluster.open(&a, 1, api).await);
    let (connection, _a) = tokio::join!(cluster.connect(&a), cluster.open(&a, 2, api));
    assert!(connection.is_tunnelled);
}
