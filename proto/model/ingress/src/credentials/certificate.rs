//! Loads the certificate and key of a TLS Secret.

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::extensions::GeneralName;

/// The size limit of each PEM field. A real chain is a few KiB.
const MAX_PEM: usize = 32 << 10;

/// Why a Secret cannot be used. The PEM parser's errors are left out, because they may quote the
/// Secret.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{0} is larger than {MAX_PEM} bytes")]
    TooLarge(&'static str),
    #[error("tls.crt is not a PEM certificate")]
    BadCertificate,
    #[error("tls.key is not an unencrypted PEM private key")]
    BadKey,
    #[error("tls.key must be RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519")]
    UnsupportedKey(#[source] rustls::Error),
    #[error("tls.key does not match tls.crt")]
    Mismatch,
}

pub struct Certificate {
    pub key: CertifiedKey,
    pub expires: Timestamp,
}

/// The PEM of the certificate chain and of the key.
///
/// # Errors
/// A field is missing or too large. The message never quotes the Secret.
pub fn pem(secret: &Secret) -> Result<[&[u8]; 2], SecretError> {
    let field = |name: &'static str| match secret.data.as_ref().and_then(|data| data.get(name)) {
        Some(pem) if pem.0.len() <= MAX_PEM => Ok(&pem.0[..]),
        Some(_) => Err(SecretError::TooLarge(name)),
        None => Err(SecretError::Missing(name)),
    };
    Ok([field("tls.crt")?, field("tls.key")?])
}

/// Parses a certificate chain and its private key.
///
/// # Errors
/// Either one is invalid, or the key does not match. The message never quotes them.
pub fn from_pem(chain_pem: &[u8], key_pem: &[u8]) -> Result<Certificate, SecretError> {
    let chain = CertificateDer::pem_slice_iter(chain_pem)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| SecretError::BadCertificate)?;
    let leaf_der = chain.first().ok_or(SecretError::BadCertificate)?;
    let (_, leaf) =
        x509_parser::parse_x509_certificate(leaf_der).map_err(|_| SecretError::BadCertificate)?;
    let expires = Timestamp::from_second(leaf.validity().not_after.timestamp());
    let key_der = PrivateKeyDer::from_pem_slice(key_pem).map_err(|_| SecretError::BadKey)?;
    let provider = caravel_tls::provider();
    let signing_key = provider
        .key_provider
        .load_private_key(key_der)
        .map_err(SecretError::UnsupportedKey)?;
    // Compare the public keys here, because rustls's own comparison parses only X.509 version 3.
    // rustls can still serve an older certificate, since a server need not parse its certificate.
    let certified_public_key = leaf.public_key().raw;
    if signing_key
        .public_key()
        .is_some_and(|public_key| *public_key != *certified_public_key)
    {
        return Err(SecretError::Mismatch);
    }
    Ok(Certificate {
        key: CertifiedKey::new(chain, signing_key),
        expires: expires.unwrap_or(Timestamp::MAX),
    })
}

/// The CAs in a PEM bundle. Entries that are not valid certificates are skipped.
pub fn roots(pem: &str) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    roots
}

/// The URIs among a certificate's subject alternative names.
pub fn uris(certificate: &[u8]) -> Vec<String> {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
        return Vec::new();
    };
    let extension = parsed.subject_alternative_name().ok().flatten();
    let names = extension
        .iter()
        .flat_map(|found| &found.value.general_names);
    let uri = |name: &GeneralName<'_>| match name {
        GeneralName::URI(uri) => Some((*uri).to_owned()),
        _ => None,
    };
    names.filter_map(uri).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_needs_its_own_key() {
        let generate = || {
            let generated = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
            (generated.cert.pem(), generated.signing_key.serialize_pem())
        };
        let (crt, key) = generate();
        let (_, other_key) = generate();
        for (crt, key, expected) in [
            (&crt, &key, None),
            (&crt, &other_key, Some("tls.key does not match tls.crt")),
            (&key, &key, Some("tls.crt is not a PEM certificate")),
            (
                &crt,
                &crt,
                Some("tls.key is not an unencrypted PEM private key"),
            ),
        ] {
            let error = from_pem(crt.as_bytes(), key.as_bytes()).err();
            let message = error.map(|error| error.to_string());
            assert_eq!(message.as_deref(), expected);
        }
        assert_eq!(
            pem(&Secret::default()).unwrap_err().to_string(),
            "tls.crt is missing"
        );
    }
}
