//! The TLS settings for one backend: which certificate it must present, and which one the API server presents.

use super::p521;
use crate::connection::body::BoxError;
use caravel_auth::unverified::Anybody;
use caravel_auth::{certificate, tls};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use std::sync::{Arc, LazyLock};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Tls {
    pub server_name: String,
    /// PEM. Without it, an aggregated API server is checked against the cluster's CA and a webhook against the system's roots.
    pub ca_bundle: Option<Vec<u8>>,
    pub skip_verify: bool,
    /// Presents the front proxy's certificate. A webhook never gets it.
    pub front_proxy: bool,
}

static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| rustls_native_certs::load_native_certs().certs);

impl Tls {
    pub(super) fn config(&self, front_proxy: &ClientConfig) -> Result<Arc<ClientConfig>, BoxError> {
        let mut config = match self.front_proxy {
            true => front_proxy.clone(),
            false => ClientConfig::builder_with_provider(tls::provider())
                .with_safe_default_protocol_versions()?
                .with_root_certificates(RootCertStore::empty())
                .with_no_client_auth(),
        };
        // A resumed session would skip the check against a new bundle.
        config.resumption = Resumption::disabled();
        let verifier: Arc<dyn ServerCertVerifier> = match &self.ca_bundle {
            _ if self.skip_verify => Arc::new(Anybody(p521::provider())),
            Some(pem) => Bundle::of(certificate::parse_pem(&String::from_utf8_lossy(pem)))
                .map_err(|_| "unable to load root certificates: caBundle contains no valid PEM certificate")?,
            None if self.front_proxy => return Ok(Arc::new(config)),
            None => Bundle::of(SYSTEM_ROOTS.clone()).map_err(|_| "caBundle is not set and this server has no system root certificates")?,
        };
        config.dangerous().set_certificate_verifier(verifier);
        Ok(Arc::new(config))
    }
}

/// Accepts what a bundle's CAs signed and, as Go does, a certificate that is itself in the bundle.
#[derive(Debug)]
struct Bundle {
    certificates: Vec<CertificateDer<'static>>,
    chains: Arc<WebPkiServerVerifier>,
}

impl Bundle {
    fn of(certificates: Vec<CertificateDer<'static>>) -> Result<Arc<Self>, BoxError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        let chains =
            WebPkiServerVerifier::builder_with_provider(roots.into(), p521::provider()).build()?;
        Ok(Arc::new(Self {
            certificates,
            chains,
        }))
    }
}

impl ServerCertVerifier for Bundle {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self
            .chains
            .verify_server_cert(leaf, intermediates, name, ocsp, now);
        // Both errors come after the check of the validity period. rustls has no variant for the second.
        let only_the_chain = match &verified {
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => true,
            Err(Error::InvalidCertificate(CertificateError::Other(why))) => {
                format!("{why:?}").contains("CaUsedAsEndEntity")
            }
            _ => false,
        };
        if !only_the_chain {
            return verified;
        }
        if !self.certificates.iter().any(|known| known == leaf) {
            return Err(CertificateError::UnknownIssuer.into());
        }
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chains
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}
