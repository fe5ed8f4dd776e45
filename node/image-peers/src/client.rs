//! Sends one image request to the kubelet API of a peer (another node), with this node's client
//! certificate. The peer's serving certificate must be valid for its node name.
//!
//! The response's body owns the connection, so dropping the body closes the connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use caravel_images::{PeerBody, PeerError, PeerRequest};
use futures::{FutureExt, StreamExt};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::TlsConnector;

use super::metrics::METRICS;

pub const PATH: &str = "/images/v1";
/// The timeout of the TCP handshake. It leaves time to retransmit the SYN twice.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The delay between the connection attempts to a peer's successive addresses.
const ATTEMPT_DELAY: Duration = Duration::from_millis(300);

#[derive(Debug, thiserror::Error)]
pub(super) enum CredentialError {
    #[error("embedded-registry needs the node's client certificate")]
    NoCertificate,
    #[error("read the client certificate: {0}")]
    Certificate(#[source] pem::Error),
    #[error("read the client key: {0}")]
    Key(#[source] pem::Error),
    #[error(transparent)]
    Versions(rustls::Error),
    #[error("client certificate and key: {0}")]
    KeyPair(#[source] rustls::Error),
}

pub(super) struct Client(TlsConnector);

impl Client {
    pub fn new(config: &caravel_client::Config) -> Result<Self, CredentialError> {
        let caravel_client::Credential::Certificate { cert, key } = &config.credential else {
            return Err(CredentialError::NoCertificate);
        };
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(config.ca.as_bytes()).flatten(),
        );
        let chain = CertificateDer::pem_slice_iter(cert.as_bytes()).collect::<Result<_, _>>();
        let chain = chain.map_err(CredentialError::Certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(CredentialError::Key)?;
        let provider = Arc::new(caravel_tls::provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(CredentialError::Versions)?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .map_err(CredentialError::KeyPair)?;
        Ok(Self(Arc::new(tls).into()))
    }

    pub async fn send(
        &self,
        peer: &str,
        addresses: &[SocketAddr],
        request: &PeerRequest,
    ) -> Result<PeerBody, PeerError> {
        let stream = self.connect(peer, addresses).await;
        let stream = stream.map_err(|error| PeerError::Unreachable(error.to_string()))?;
        let body = Full::new(Bytes::from(serde_json::to_vec(request).map_err(broken)?));
        let http_request = Request::post(PATH).header(header::HOST, peer).body(body);
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(broken)?;
        // The connection's own error is ignored, because the response or its body then fails too.
        let mut connection = connection.map(drop).fuse().boxed();
        let response = sender.send_request(http_request.map_err(broken)?);
        let response = with_connection(&mut connection, response)
            .await
            .map_err(broken)?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND => return Err(PeerError::Absent),
            StatusCode::TOO_MANY_REQUESTS => return Err(PeerError::Busy),
            StatusCode::FORBIDDEN => return Err(PeerError::Refused),
            status => return Err(PeerError::Broken(format!("status {status}"))),
        }
        let chunks = response.into_body().into_data_stream();
        let next = |(mut connection, mut chunks): (_, http_body_util::BodyDataStream<_>)| async {
            let chunk: Result<Bytes, hyper::Error> =
                with_connection(&mut connection, chunks.next()).await?;
            let chunk = chunk.map(Vec::from).map_err(broken);
            let length = chunk.as_ref().map_or(0, Vec::len) as u64;
            METRICS
                .bytes
                .with_label_values(&["received"])
                .inc_by(length);
            Some((chunk, (connection, chunks)))
        };
        Ok(futures::stream::unfold((connection, chunks), next).boxed())
    }

    /// Races the addresses, and returns the first connection whose TLS handshake succeeds. A TCP
    /// connection is not enough: if the peer is on another private network, a different machine on
    /// this node's network may have the same address.
    async fn connect(
        &self,
        peer: &str,
        addresses: &[SocketAddr],
    ) -> io::Result<caravel_tls::Stream> {
        let name = ServerName::try_from(peer.to_owned()).map_err(io::Error::other)?;
        let mut attempts = Vec::new();
        let mut delay = Duration::ZERO;
        for address in addresses {
            attempts.push(self.attempt(name.clone(), *address, delay).boxed());
            delay += ATTEMPT_DELAY;
        }
        if attempts.is_empty() {
            return Err(io::Error::other("its Node has no address"));
        }
        let (stream, _slower_attempts) = futures::future::select_ok(attempts).await?;
        Ok(stream)
    }

    async fn attempt(
        &self,
        name: ServerName<'static>,
        address: SocketAddr,
        delay: Duration,
    ) -> io::Result<caravel_tls::Stream> {
        tokio::time::sleep(delay).await;
        let stream =
            tokio::time::timeout(CONNECT_TIMEOUT, caravel_host::net::connect(address)).await??;
        stream.set_nodelay(true)?;
        self.0.connect(name, stream).await
    }
}

/// Awaits `work`, which makes progress only while `connection` is polled. `connection` must be
/// fused, because it may be polled again after it has completed.
async fn with_connection<T>(
    connection: &mut futures::future::BoxFuture<'static, ()>,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|context| {
        let _ = connection.poll_unpin(context);
        work.as_mut().poll(context)
    })
    .await
}

fn broken(error: impl std::error::Error) -> PeerError {
    PeerError::Broken(caravel_http::describe(&error))
}
