//! The TLS side of authentication: the server requests a client certificate, but completes the
//! handshake even if the certificate is invalid or missing.
//!
//! [`crate::authn`] verifies the certificate later, so that an invalid one is rejected with a 401
//! that `kubectl` can show, not with a broken connection. The handshake still proves that the
//! client has the certificate's private key.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ResolvesServerCert;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
};
use std::sync::Arc;

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("TLS: {0}")]
    Rustls(#[from] rustls::Error),
    #[error("TLS: {0} holds no {1} in PEM form")]
    NoPem(&'static str, &'static str),
    #[error("TLS: the client verifier cannot be built: {0}")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
}

/// The one crypto provider of the program.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(caravel_tls::provider())
}

/// The time at which a server verifies certificates. If the machine's own clock is wrong, this is
/// the time that the cluster's servers agree on.
pub fn now() -> UnixTime {
    let since_epoch = caravel_api::clock::trusted().duration_since(std::time::UNIX_EPOCH);
    UnixTime::since_unix_epoch(since_epoch.unwrap_or_default())
}

/// Gives [`now`] to rustls.
#[derive(Debug)]
pub struct ClusterTime;

impl rustls::time_provider::TimeProvider for ClusterTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(now())
    }
}

/// Returns a configuration for TLS 1.2 and 1.3, with HTTP/2 and HTTP/1.1. Client certificates are
/// requested, but not required.
pub fn server_config(cert_pem: &str, key_pem: &str) -> Result<Arc<ServerConfig>, TlsError> {
    use rustls::pki_types::pem::PemObject as _;
    let chain = crate::certificate::parse_pem(cert_pem);
    if chain.is_empty() {
        return Err(TlsError::NoPem("the server's certificate", "certificate"));
    }
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes())
        .map_err(|_| TlsError::NoPem("the server's key", "private key"))?;
    let certified_key = CertifiedKey::from_der(chain, key, &provider())?;
    resolving_server_config(Arc::new(SingleCertAndKey::from(certified_key)))
}

/// As [`server_config`], for a certificate that may change.
pub fn resolving_server_config(
    certificate: Arc<dyn ResolvesServerCert>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(Arc::new(AcceptAnyCertificate {
            provider: provider(),
        }))
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// A verifier that accepts client certificates which chain to one of `cas`.
pub fn chain_verifier(
    cas: &[CertificateDer<'static>],
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let mut roots = RootCertStore::empty();
    for ca in cas {
        roots.add(ca.clone())?;
    }
    Ok(
        rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider())
            .build()?,
    )
}

/// Accepts any client certificate, or none. It checks only that the client has the private key.
#[derive(Debug)]
struct AcceptAnyCertificate {
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for AcceptAnyCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            dss,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
