//! TLS from the proxy to a pod, as configured by a BackendTLSPolicy or by an Ingress's annotation.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{Arc, LazyLock};

use caravel_gateway::config;
use caravel_ingress_rules::certificate;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::proxy::body::BoxError;
use crate::server::socket::Socket;

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

#[derive(Clone)]
pub(crate) struct BackendTls {
    /// A keyed hash of the settings. Connections are reused only between requests with the same ID.
    pub id: u64,
    verifier: Arc<Verifier>,
    /// The client certificate that the proxy presents, if any.
    certificate: Option<Arc<CertifiedKey>>,
}

#[derive(Debug)]
struct Verifier {
    /// The trusted CAs. If this is `None`, any certificate is accepted.
    roots: Option<Arc<RootCertStore>>,
    /// The policy without its CA bundle, which is parsed into `roots`.
    policy: config::BackendTls,
    algorithms: WebPkiSupportedAlgorithms,
}

fn hash(value: impl Hash) -> u64 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one(value)
}

impl BackendTls {
    pub fn new(policy: &config::BackendTls) -> Self {
        let roots = policy.ca.as_deref().map(certificate::roots);
        let verifier = Verifier {
            roots: Some(roots.map_or_else(|| SYSTEM_ROOTS.clone(), Arc::new)),
            policy: config::BackendTls {
                ca: None,
                ..policy.clone()
            },
            algorithms: caravel_tls::provider().signature_verification_algorithms,
        };
        Self {
            id: hash(policy),
            verifier: Arc::new(verifier),
            certificate: None,
        }
    }

    /// Returns settings that encrypt but accept any certificate, as ingress-nginx does by default.
    /// No SNI is sent.
    pub fn unverified() -> Self {
        static UNVERIFIED: LazyLock<BackendTls> = LazyLock::new(|| BackendTls {
            id: hash(()),
            verifier: Arc::new(Verifier {
                roots: None,
                policy: config::BackendTls {
                    // rustls sends no SNI for an IP address.
                    hostname: std::net::Ipv4Addr::UNSPECIFIED.to_string(),
                    ..config::BackendTls::default()
                },
                algorithms: caravel_tls::provider().signature_verification_algorithms,
            }),
            certificate: None,
        });
        UNVERIFIED.clone()
    }

    pub fn with_certificate(self, certificate: Arc<CertifiedKey>) -> Self {
        Self {
            id: hash((self.id, certificate.cert.first().map(|leaf| &leaf[..]))),
            certificate: Some(certificate),
            ..self
        }
    }

    pub async fn connect(
        &self,
        socket: Socket,
        protocol: Option<&[u8]>,
    ) -> Result<TlsStream<Socket>, BoxError> {
        let builder = caravel_tls::client().dangerous();
        let builder = builder.with_custom_certificate_verifier(self.verifier.clone());
        let mut config = match self.certificate.clone() {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        config.alpn_protocols.extend(protocol.map(<[u8]>::to_vec));
        let name = ServerName::try_from(self.verifier.policy.hostname.clone())?;
        Ok(TlsConnector::from(Arc::new(config))
            .connect(name, socket)
            .await?)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        hostname: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        let parsed = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;
        let config::BackendTls {
            dns_names, uris, ..
        } = &self.policy;
        let has_name = |name: &String| {
            ServerName::try_from(name.as_str())
                .is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
        };
        if dns_names.is_empty() && uris.is_empty() {
            verify_server_name(&parsed, hostname)?;
        } else if !dns_names.iter().any(has_name)
            && !certificate::uris(leaf).iter().any(|uri| uris.contains(uri))
        {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
