//! The address of an API server, and TLS connections to it with a client certificate.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

#[derive(Clone, clap::Args)]
pub struct Endpoint {
    /// ADDRESS:PORT
    #[arg(long)]
    pub server: SocketAddr,
    /// The directory with ca.crt, admin.crt and admin.key
    #[arg(long)]
    credentials: PathBuf,
}

impl Endpoint {
    /// Offers only `protocol` in ALPN.
    pub async fn connect(&self, protocol: &str) -> Result<TokioIo<TlsStream<TcpStream>>> {
        let connector = self.connector(protocol).with_context(|| {
            format!("reading the credentials in {}", self.credentials.display())
        })?;
        let tcp = TcpStream::connect(self.server)
            .await
            .with_context(|| format!("connecting to {}", self.server))?;
        tcp.set_nodelay(true)?;
        let name = ServerName::from(self.server.ip());
        Ok(TokioIo::new(connector.connect(name, tcp).await?))
    }

    fn connector(&self, protocol: &str) -> Result<TlsConnector> {
        let dir = &self.credentials;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.join("ca.crt"))?)?;
        let certificate = CertificateDer::from_pem_file(dir.join("admin.crt"))?;
        let key = PrivateKeyDer::from_pem_file(dir.join("admin.key"))?;
        let builder = caravel_tls::client().with_root_certificates(roots);
        let mut config = builder.with_client_auth_cert(vec![certificate], key)?;
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        Ok(Arc::new(config).into())
    }
}
