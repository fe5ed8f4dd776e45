//! TLS for HTTPS probes and lifecycle hooks. Like the kubelet, it verifies no certificate, so never
//! use it for anything else.
//!
//! It offers the same algorithms as Go's client by default. Those are the defaults of rustls, plus
//! P-521 and the CBC cipher suites of TLS 1.2.

use std::sync::{Arc, LazyLock};

use caravel_tls::AnyCertificate;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::SignatureVerificationAlgorithm;
use rustls::{ClientConfig, SignatureScheme};
use tokio_rustls::TlsConnector;

mod cbc;

/// Signature schemes to offer. No signature is verified, so none needs an algorithm.
const SCHEMES: &[(SignatureScheme, &[&dyn SignatureVerificationAlgorithm])] = &[
    (SignatureScheme::ECDSA_NISTP256_SHA256, &[]),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &[]),
    (SignatureScheme::ECDSA_NISTP521_SHA512, &[]),
    (SignatureScheme::ED25519, &[]),
    (SignatureScheme::RSA_PSS_SHA256, &[]),
    (SignatureScheme::RSA_PSS_SHA384, &[]),
    (SignatureScheme::RSA_PSS_SHA512, &[]),
    (SignatureScheme::RSA_PKCS1_SHA256, &[]),
    (SignatureScheme::RSA_PKCS1_SHA384, &[]),
    (SignatureScheme::RSA_PKCS1_SHA512, &[]),
];

static CONFIG: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
    let mut provider = Arc::unwrap_or_clone(crate::tls::provider());
    provider.cipher_suites.extend(cbc::suites());
    provider.signature_verification_algorithms = WebPkiSupportedAlgorithms {
        all: &[],
        mapping: SCHEMES,
    };
    let provider = Arc::new(provider);
    let verifier = Arc::new(AnyCertificate(provider.clone()));
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("ring supports the default protocol versions");
    Arc::new(
        config
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth(),
    )
});

pub(super) fn connector() -> TlsConnector {
    TlsConnector::from(CONFIG.clone())
}

/// Offers HTTP/2, and nothing else, by ALPN.
pub(super) fn http2_connector() -> TlsConnector {
    let mut config = ClientConfig::clone(&CONFIG);
    config.alpn_protocols = vec![b"h2".to_vec()];
    TlsConnector::from(Arc::new(config))
}
