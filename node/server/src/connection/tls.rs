//! The TLS configuration of the node's kubelet API server. A client certificate is optional, and is
//! verified against the cluster's CA.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use tokio_rustls::TlsAcceptor;

/// The serving certificate, its key, and the CA of client certificates, all in PEM format.
pub struct Certificates {
    pub cert: String,
    pub key: String,
    pub client_ca: String,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error("read the client CA")]
    ClientCa(#[source] caravel_supervisor::BoxError),
    #[error("read the serving certificate")]
    Certificate(#[source] pem::Error),
    #[error("read the serving key")]
    Key(#[source] pem::Error),
    #[error("TLS versions")]
    Versions(#[source] rustls::Error),
    #[error("serving certificate and key")]
    KeyPair(#[source] rustls::Error),
}

pub(super) fn acceptor(certificates: &Certificates) -> Result<TlsAcceptor, TlsError> {
    let provider = Arc::new(caravel_tls::provider());
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(certificates.client_ca.as_bytes()) {
        roots
            .add(certificate.map_err(|error| TlsError::ClientCa(error.into()))?)
            .map_err(|error| TlsError::ClientCa(error.into()))?;
    }
    // A client without a certificate may send a token.
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .allow_unauthenticated()
        .build()
        .map_err(|error| TlsError::ClientCa(error.into()))?;
    let chain = CertificateDer::pem_slice_iter(certificates.cert.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(TlsError::Certificate)?;
    let key = PrivateKeyDer::from_pem_slice(certificates.key.as_bytes()).map_err(TlsError::Key)?;
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(TlsError::Versions)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(TlsError::KeyPair)?;
    // Only HTTP/1.1 supports the connection upgrades that exec, attach and port-forward need.
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
