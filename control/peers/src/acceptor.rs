//! TLS on the peers' port. It follows a CA rotation, and closes the connections whose client certificate is of a dropped CA.

use crate::tls::PeerTls;
use caravel_auth::certificate::parse_pem;
use caravel_auth::tls::{TlsError, chain_verifier, provider};
use futures::future::BoxFuture;
use futures::{FutureExt as _, Stream, StreamExt as _};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use std::io;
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
use tonic::transport::server::Connected;

const HANDSHAKE: Duration = Duration::from_secs(10);
/// Handshakes at once.
const HANDSHAKES: usize = 4096;
/// After a failed accept, which mostly means that descriptors ran out.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone)]
pub(crate) struct Acceptor {
    tls: TlsAcceptor,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Acceptor {
    /// Admits the holders of any certificate of the CA. That it is a server's is checked with each call.
    pub fn new(tls: &PeerTls) -> Result<Self, TlsError> {
        let clients = chain_verifier(&parse_pem(&tls.ca))?;
        let key = PrivateKeyDer::from_pem_slice(tls.key.as_bytes())
            .map_err(|_| TlsError::NoPem("the peer key", "private key"))?;
        let mut config = rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(clients.clone())
            .with_single_cert(parse_pem(&tls.certificate), key)?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self {
            tls: Arc::new(config).into(),
            clients,
        })
    }

    fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain.split_first().is_some_and(|(leaf, rest)| {
            let verified = self.clients.verify_client_cert(leaf, rest, UnixTime::now());
            verified.is_ok()
        })
    }
}

/// The connections that completed their handshake.
pub(crate) fn connections(
    listener: TcpListener,
    acceptor: watch::Receiver<Acceptor>,
) -> impl Stream<Item = io::Result<Connection>> {
    let accepted = TcpListenerStream::new(listener);
    let accepted = accepted.filter_map(async |stream: io::Result<TcpStream>| {
        if let Err(error) = &stream {
            tracing::warn!(%error, "accept a peer's connection");
            tokio::time::sleep(PAUSE).await;
        }
        stream.ok()
    });
    let handshakes = accepted.map(move |stream| handshake(stream, acceptor.clone()));
    let done = handshakes.buffer_unordered(HANDSHAKES);
    done.filter_map(|done| {
        let done = done.inspect_err(|error| tracing::debug!(%error, "a peer's TLS handshake"));
        std::future::ready(done.ok().map(Ok))
    })
}

async fn handshake(
    stream: TcpStream,
    mut acceptor: watch::Receiver<Acceptor>,
) -> io::Result<Connection> {
    // Without it a response waits for the other side's delayed acknowledgement, 40 ms.
    stream.set_nodelay(true)?;
    let tls = acceptor.borrow_and_update().tls.clone();
    let stream = tokio::time::timeout(HANDSHAKE, tls.accept(stream)).await??;
    let chain = stream.get_ref().1.peer_certificates();
    let chain = chain.unwrap_or_default().to_vec();
    let revoked = async move {
        while acceptor.changed().await.is_ok() {
            if !acceptor.borrow_and_update().accepts(&chain) {
                return;
            }
        }
        std::future::pending().await
    };
    Ok(Connection {
        stream,
        revoked: Some(revoked.boxed()),
    })
}

pub(crate) struct Connection {
    stream: TlsStream<TcpStream>,
    /// `None` once it has resolved.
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
        self.revoked.take_if(|it| it.poll_unpin(cx).is_ready());
        match self.revoked {
            Some(_) => Pin::new(&mut self.stream).poll_read(cx, buf),
            None => Poll::Ready(Err(io::Error::other("the peer's CA is no longer trusted"))),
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
