//! Tests joins and certificate renewals with a *chosen secret* (ADR 100), against real servers and
//! impostors on loopback sockets.
//!
//! A chosen secret is a join token that the administrator made up, so unlike a generated token it
//! contains no hash of the cluster's CA. The client learns that hash in a password-authenticated
//! key exchange that is bound to the TLS connection. In that exchange, each side sends a *proof*
//! that it knows the secret.
#![allow(clippy::disallowed_methods)]

use caravel_auth::join::JoinToken;
use caravel_auth::{Authority, certificate};
use caravel_bootstrap::joining::{self, Identity, Joining};
use caravel_bootstrap::renewal::Renewal;
use caravel_client::join::ca_hash;
use caravel_rpc::cluster::v1 as rpc;
use caravel_rpc::cluster::v1::join_server::{Join, JoinServer};
use caravel_tls::pake::{Binding, Session};
use futures::StreamExt as _;
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tonic::{Request, Response, Status};

const SECRET: &str = "chosen";
const LOOPBACK: [u8; 4] = [127, 0, 0, 1];

/// A cluster of one server that was created with [`SECRET`].
struct Server {
    process: Child,
    port: u16,
    urls: Vec<String>,
    _directory: tempfile::TempDir,
}

impl Server {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        // Find two free ports. Both sockets are open at once, so that the ports differ.
        let free = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [port, peer_port] = free.map(|socket| socket.local_addr().unwrap().port());
        let process = Command::new(env!("CARGO_BIN_EXE_caravel"))
            .args(["server", "--config=/dev/null", "--token", SECRET])
            .args(["--bind-address=127.0.0.1", "--advertise-address=192.0.2.1"])
            .arg(format!("--https-listen-port={port}"))
            .arg(format!("--peer-port={peer_port}"))
            .arg(format!("--etc-dir={}/etc", directory.path().display()))
            .arg(format!(
                "--server-data-dir={}/data",
                directory.path().display()
            ))
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let server = Self {
            process,
            port,
            urls: vec![format!("https://127.0.0.1:{port}")],
            _directory: directory,
        };
        // Wait up to two minutes for the server to answer.
        for _ in 0..1200 {
            match Box::pin(ca_hash(&server.urls, SECRET)).await {
                Ok(_) => return server,
                Err(error) => assert!(error.is_temporary(), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the server has not started");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

/// Runs a client's key exchange against `serve`, a fake server whose certificate is from an
/// unrelated CA. Returns the client's error.
async fn client_error(serve: impl AsyncFnOnce(TlsStream<TcpStream>)) -> String {
    let authority = Authority::create("issuer").unwrap();
    let issued = authority.issue_server(&[], &[LOOPBACK.into()]).unwrap();
    let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
    let mut config = caravel_tls::server()
        .with_no_client_auth()
        .with_single_cert(certificate::parse_pem(&issued.cert_pem), key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = [format!("https://{}", listener.local_addr().unwrap())];
    let serving = Box::pin(async {
        let (tcp, _) = listener.accept().await.unwrap();
        serve(acceptor.accept(tcp).await.unwrap()).await;
        std::future::pending::<()>().await;
    });
    tokio::select! {
        result = Box::pin(ca_hash(&urls, SECRET)) => result.unwrap_err().to_string(),
        () = serving => unreachable!(),
    }
}

#[tokio::test]
async fn the_exchange_fails_through_a_proxy_that_terminates_tls() {
    let server = Server::start().await;
    let unverified = caravel_tls::AnyCertificate(Arc::new(caravel_tls::provider()));
    let mut config = caravel_tls::client()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(unverified))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let port = server.port;
    let proxy = async move |mut client: TlsStream<TcpStream>| {
        let upstream = caravel_tls::connect(Arc::new(config), "127.0.0.1", port);
        let mut upstream = Box::pin(upstream).await.unwrap();
        _ = tokio::io::copy_bidirectional(&mut client, &mut upstream).await;
    };
    let error = Box::pin(client_error(proxy)).await;
    assert!(
        error.contains("a proxy in between terminates TLS"),
        "{error}"
    );
}

/// A server that guesses the secret wrongly, and returns the client's proof as its own.
struct Impostor(Session);

#[tonic::async_trait]
impl Join for Impostor {
    async fn offer_secrets(
        &self,
        _: Request<rpc::OfferSecretsRequest>,
    ) -> Result<Response<rpc::OfferSecretsResponse>, Status> {
        let offers = self.0.offer(&["guess"]).unwrap();
        Ok(Response::new(rpc::OfferSecretsResponse { offers }))
    }

    async fn prove_secret(
        &self,
        request: Request<rpc::ProveSecretRequest>,
    ) -> Result<Response<rpc::ProveSecretResponse>, Status> {
        Ok(Response::new(rpc::ProveSecretResponse {
            proof: request.into_inner().proofs.remove(0).proof,
            ca_hash: "ab".repeat(32),
        }))
    }

    async fn sign_node(
        &self,
        _: Request<rpc::SignNodeRequest>,
    ) -> Result<Response<rpc::SignNodeResponse>, Status> {
        Err(Status::internal("the impostor was trusted"))
    }

    async fn sign_server(
        &self,
        _: Request<rpc::SignServerRequest>,
    ) -> Result<Response<rpc::SignServerResponse>, Status> {
        Err(Status::internal("the impostor was trusted"))
    }
}

#[tokio::test]
async fn the_ca_of_a_server_without_the_secret_is_not_trusted() {
    let impostor = async |client: TlsStream<TcpStream>| {
        let session = Session::new(Binding::of(client.get_ref().1).unwrap());
        let connections = futures::stream::iter([Ok::<_, std::io::Error>(client)]);
        let serving = tonic::transport::Server::builder().serve_with_incoming(
            JoinServer::new(Impostor(session)),
            connections.chain(futures::stream::pending()),
        );
        Box::pin(serving).await.unwrap();
    };
    let error = Box::pin(client_error(impostor)).await;
    assert!(error.contains("it has not proved"), "{error}");
}

#[tokio::test]
async fn a_secret_renews_certificates_only_in_the_nodes_own_cluster() {
    let (own, other) = (Server::start().await, Server::start().await);
    let token = JoinToken::from_setting(SECRET).unwrap();
    let address = IpAddr::from([192, 0, 2, 2]);
    let directory = tempfile::tempdir().unwrap();
    let first = Joining {
        node: "node",
        addresses: vec![address],
        servers: &own.urls,
        token: Some(token.clone()),
    };
    let joined = Box::pin(joining::identity(directory.path(), first)).await;
    // The certificate is removed, so that only the secret can renew the node's credentials, its
    // `Identity`. The stored server URLs are removed too, because the advertised address is not on
    // loopback.
    let old = Identity {
        client_cert: String::new(),
        servers: Vec::new(),
        ..joined.unwrap()
    };
    for (server, token, is_renewed) in [
        (&other, Some(&token), false),
        (&own, None, false),
        (&own, Some(&token), true),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let renewal = Renewal {
            dir: directory.path(),
            address,
            external_ips: &[],
            servers: &server.urls,
            token,
        };
        // A failed renewal returns the old identity.
        let new = Box::pin(renewal.renew_at_start(old.clone())).await;
        assert_eq!(!new.client_cert.is_empty(), is_renewed, "{token:?}");
        assert_eq!(new.ca, old.ca);
    }
}
