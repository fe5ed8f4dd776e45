//! Accepts TLS connections on the peer port, where a cluster's servers call each other.
//!
//! `connections` accepts sockets, and runs `handshake` for each. The resulting [`Connection`] can
//! later be *revoked*, which makes its next read fail. That happens in two cases:
//!
//! - A CA rotation replaces the [`Acceptor`], and the new one does not trust the client's CA.
//! - The connection is evicted from a bounded pool. Every connection starts in that pool, and
//!   leaves it by presenting a server's certificate, so other clients cannot lock out the servers.

use crate::tls::{PeerTls, server_of};
use caravel_auth::certificate::parse_pem;
use caravel_auth::tls::{ClusterTime, TlsError, chain_verifier, now, provider};
use caravel_host::shares::Pool;
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most connections that have not presented a server's certificate. Beyond this limit, the
/// address with the most connections loses its oldest one.
const MAX_UNAUTHENTICATED: usize = 1024;
/// The pause after a failed accept, which usually means that file descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(crate) struct Acceptor {
    tls: TlsAcceptor,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Acceptor {
    /// Accepts any client certificate of the cluster's CA. Each gRPC call later checks that the
    /// certificate belongs to a server.
    pub fn new(tls: &PeerTls) -> Result<Self, TlsError> {
        let clients = chain_verifier(&parse_pem(&tls.ca))?;
        let key = PrivateKeyDer::from_pem_slice(tls.key.as_bytes())
            .map_err(|_| TlsError::NoPem("the peer key", "private key"))?;
        let mut config = rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(clients.clone())
            .with_single_cert(parse_pem(&tls.certificate), key)?;
        config.time_provider = Arc::new(ClusterTime);
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self {
            tls: Arc::new(config).into(),
            clients,
        })
    }

    fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain.split_first().is_some_and(|(leaf, rest)| {
            let verified = self.clients.verify_client_cert(leaf, rest, now());
            verified.is_ok()
        })
    }
}

/// Accepts connections, and yields those that complete their TLS handshake.
pub(crate) fn connections(
    listener: TcpListener,
    acceptor: watch::Receiver<Acceptor>,
) -> impl Stream<Item = io::Result<Connection>> {
    let accepted = TcpListenerStream::new(listener);
    let accepted = accepted.filter_map(async |stream: io::Result<TcpStream>| {
        if let Err(error) = &stream {
            tracing::warn!(%error, "accept a peer's connection");
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
        stream.ok()
    });
    let unauthenticated = Pool::new(MAX_UNAUTHENTICATED);
    let handshakes =
        accepted.map(move |stream| handshake(stream, acceptor.clone(), unauthenticated.clone()));
    // Allow more handshakes than the pool holds, so that new connections are still accepted while
    // the pool is full.
    let done = handshakes.buffer_unordered(2 * MAX_UNAUTHENTICATED);
    done.filter_map(|done| {
        let done = done.inspect_err(|error| tracing::debug!(%error, "a peer's TLS handshake"));
        std::future::ready(done.ok().map(Ok))
    })
}

async fn handshake(
    stream: TcpStream,
    mut acceptor: watch::Receiver<Acceptor>,
    unauthenticated: Pool<IpAddr>,
) -> io::Result<Connection> {
    let too_many = || io::Error::other("too many connections without a server's certificate");
    // The pool cancels this token if it evicts this connection for a newer one.
    let evicted = CancellationToken::new();
    let permit = unauthenticated.take_replacing(stream.peer_addr()?.ip(), 1, evicted.clone());
    let permit = permit.map_err(|_| too_many())?;
    // Without `TCP_NODELAY`, a response waits 40 ms for the other side's delayed acknowledgement.
    stream.set_nodelay(true)?;
    let tls = acceptor.borrow_and_update().tls.clone();
    let accepting =
        evicted.run_until_cancelled(tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)));
    let Some(timed) = accepting.await else {
        return Err(too_many());
    };
    let within_timeout = timed?;
    let stream = within_timeout?;
    let chain = stream.get_ref().1.peer_certificates();
    let chain = chain.unwrap_or_default().to_vec();
    let is_server = chain.first().and_then(|leaf| server_of(leaf)).is_some();
    // A server's connection leaves the pool now. Any other client's connection stays in the pool,
    // and can still be evicted.
    let permit = (!is_server).then_some(permit);
    // This future resolves when a new `Acceptor` refuses the client's certificate.
    let distrusted = async move {
        while acceptor.changed().await.is_ok() {
            if !acceptor.borrow_and_update().accepts(&chain) {
                return;
            }
        }
        // The sender is gone, so the trusted CAs can no longer change.
        std::future::pending().await
    };
    // This future also resolves on an eviction. It holds the connection's place in the pool.
    let revoked = async move {
        let _permit = permit;
        evicted.run_until_cancelled(distrusted).await;
    };
    Ok(Connection {
        stream,
        revoked: Some(revoked.boxed()),
    })
}

pub(crate) struct Connection {
    stream: TlsStream<TcpStream>,
    /// Resolves when the connection is revoked. It is `None` from then on.
    revoked: Option<BoxFuture<'static, ()>>,
}

impl Connected for Connection {
    type ConnectInfo = <TlsStream<TcpStream> as Connected>::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Polling `revoked` here also wakes a waiting reader when the connection is revoked.
        if let Some(revoked) = &mut self.revoked
            && revoked.poll_unpin(cx).is_ready()
        {
            self.revoked = None;
        }
        match self.revoked {
            Some(_) => Pin::new(&mut self.stream).poll_read(cx, buf),
            None => Poll::Ready(Err(io::Error::other(
                "the peer's CA is no longer trusted, or the peer is not a server",
            ))),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::Authority;
    use caravel_auth::authority::DEFAULT_ISSUER;

    /// At the limit, a new connection evicts the oldest one that has not finished its handshake.
    #[tokio::test]
    async fn a_full_peer_port_evicts_the_oldest_connection_with_an_unfinished_handshake() {
        let authority = Authority::create(DEFAULT_ISSUER).unwrap();
        let issued = authority.issue_peer(1).unwrap();
        let tls = PeerTls {
            ca: authority.ca_pem().to_string(),
            certificate: issued.cert_pem,
            key: issued.key_pem,
        };
        let (_sender, acceptor) = watch::channel(Acceptor::new(&tls).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let unauthenticated = Pool::new(2);
        let mut connections = Vec::new();
        for _ in 0..3 {
            let client = caravel_host::net::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            let mut pending = handshake(stream, acceptor.clone(), unauthenticated.clone()).boxed();
            assert!(pending.as_mut().now_or_never().is_none());
            connections.push((client, pending));
        }
        let closed = connections
            .iter_mut()
            .map(|(_, pending)| pending.now_or_never().is_some());
        assert_eq!(Vec::from_iter(closed), [true, false, false]);
    }
}
