//! TLS settings for a server outside the cluster: the CAs to trust, and the client certificate to present.

mod chain;
mod provider;
mod secp521r1;
#[cfg(test)]
mod tests;
mod verifier;

use std::sync::Arc;

use rustls::ClientConfig;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

pub use provider::provider;
use verifier::{CertPool, Verifier};

/// The CAs to trust. The bytes are PEM bundles, in which anything but certificates is skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Roots {
    /// The machine's CAs, if it has any. The variables `SSL_CERT_FILE` and `SSL_CERT_DIR` override
    /// them.
    #[default]
    System,
    Only(Vec<u8>),
    SystemAnd(Vec<u8>),
}

#[derive(Clone, Default, PartialEq, Eq)]
pub struct Tls {
    pub roots: Roots,
    /// The client's certificate, its intermediates and its private key, in PEM.
    pub identity: Option<Vec<u8>>,
    pub skip_verify: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("the CA bundle holds no PEM certificate")]
    EmptyBundle,
    #[error("the client certificate holds no PEM certificate")]
    NoCertificate,
    #[error("the client key is not an unencrypted PEM private key")]
    NoKey(#[source] rustls::pki_types::pem::Error),
    #[error("the client key is not RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519")]
    UnsupportedKey(#[source] rustls::Error),
}

impl Tls {
    /// # Errors
    /// A CA bundle or client certificate that cannot be used.
    pub fn config(&self) -> Result<ClientConfig, TlsError> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("ring supports the default protocol versions")
            .dangerous()
            .with_custom_certificate_verifier(self.verifier()?);
        Ok(match &self.identity {
            Some(pem) => builder.with_client_cert_resolver(Arc::new(identity(pem)?)),
            None => builder.with_no_client_auth(),
        })
    }

    /// # Errors
    /// A CA bundle without certificates.
    pub fn verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
        let pool = |pem: &[u8]| match certificates(pem) {
            found if found.is_empty() => Err(TlsError::EmptyBundle),
            found => Ok(CertPool::new(found)),
        };
        Ok(Arc::new(match &self.roots {
            _ if self.skip_verify => Verifier::Skip,
            Roots::System => Verifier::System,
            Roots::Only(pem) => Verifier::Only(pool(pem)?),
            Roots::SystemAnd(pem) => Verifier::SystemAnd(pool(pem)?),
        }))
    }
}

/// Loads the client certificate and its key. The certificate is not parsed, because rustls would
/// reject X.509 version 1, which `openssl x509 -req` writes.
fn identity(pem: &[u8]) -> Result<SingleCertAndKey, TlsError> {
    let chain = certificates(pem);
    if chain.is_empty() {
        return Err(TlsError::NoCertificate);
    }
    let key = PrivateKeyDer::from_pem_slice(&normalized(pem)).map_err(TlsError::NoKey)?;
    let key = provider()
        .key_provider
        .load_private_key(key)
        .map_err(TlsError::UnsupportedKey)?;
    Ok(CertifiedKey::new(chain, key).into())
}

fn certificates(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(&normalized(pem))
        .flatten()
        .collect()
}

/// Removes byte order marks, which editors add, and starts each PEM block on a new line, because
/// `cat` joins files that lack a final newline.
fn normalized(pem: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(pem).replace('\u{feff}', "");
    text.replace("-----BEGIN ", "\n-----BEGIN ").into_bytes()
}
