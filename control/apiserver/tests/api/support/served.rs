//! Test helpers that run an API server on a loopback port, and open TLS connections to it.

use caravel_apiserver::ApiServer;
use caravel_auth::{Authority, Issued, tls};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;

use crate::server as test_server;

/// A listening API server. Dropping it shuts the server down.
pub struct ListeningServer {
    pub api: Arc<ApiServer>,
    pub authority: Arc<Authority>,
    pub address: SocketAddr,
    pub stop: CancellationToken,
}

impl Drop for ListeningServer {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

pub async fn served() -> ListeningServer {
    served_on(&Handle::current()).await
}

/// Starts a server whose tasks run on `workers`. The store's tasks stay on the caller's runtime.
pub async fn served_on(workers: &Handle) -> ListeningServer {
    let authority = test_server::authority();
    let api = test_server::server(authority.clone(), None).await;
    listen(api, authority, workers).await
}

pub async fn listen(
    api: Arc<ApiServer>,
    authority: Arc<Authority>,
    workers: &Handle,
) -> ListeningServer {
    let issued = authority
        .issue_server(&["localhost".to_owned()], &["127.0.0.1".parse().unwrap()])
        .unwrap();
    let tls = tls::server_config(&issued.cert_pem, &issued.key_pem).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let (serving, ending) = (api.clone(), stop.clone());
    // Move the listener from this runtime to that of `workers`.
    let listener = listener.into_std().unwrap();
    workers.spawn(api.clone().run_housekeeping());
    workers.spawn(api.clone().check_api_services());
    workers.spawn(async move {
        let listener = TcpListener::from_std(listener).unwrap();
        serving.serve(listener, tls, ending).await
    });
    ListeningServer {
        api,
        authority,
        address,
        stop,
    }
}

impl ListeningServer {
    pub async fn connect(&self) -> TlsStream<TcpStream> {
        self.connect_as(None, b"http/1.1").await
    }

    /// Connects with a client certificate, if one is given, and the ALPN `protocol`. The socket has
    /// a small receive buffer, so that the server soon notices a client that stops reading.
    pub async fn connect_as(
        &self,
        certificate: Option<Issued>,
        protocol: &[u8],
    ) -> TlsStream<TcpStream> {
        let mut roots = RootCertStore::empty();
        roots
            .add(self.authority.cluster_ca().der().clone())
            .unwrap();
        let config = rustls::ClientConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let mut config = match certificate {
            None => config.with_no_client_auth(),
            Some(issued) => {
                let chain = CertificateDer::pem_slice_iter(issued.cert_pem.as_bytes());
                let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
                config
                    .with_client_auth_cert(chain.map(Result::unwrap).collect(), key)
                    .unwrap()
            }
        };
        config.alpn_protocols = vec![protocol.to_vec()];
        let stream = caravel_host::net::connect(self.address).await.unwrap();
        socket2::SockRef::from(&stream)
            .set_recv_buffer_size(128 * 1024)
            .unwrap();
        tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(ServerName::try_from("localhost").unwrap(), stream)
            .await
            .unwrap()
    }
}
