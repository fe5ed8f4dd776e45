//! Reads and writes the TLS Secret that an Ingress or Gateway names for its ACME certificate. The
//! Secret is overwritten only while it still holds what this controller stored.

use std::collections::BTreeSet;

use caravel_api::ObjectName;
use caravel_api::storage::annotation;
use caravel_controllers::Action;
use caravel_ingress_rules::certificate;
use instant_acme::CertificateIdentifier;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::extensions::GeneralName;

use crate::context::digest;

/// The annotation with a digest of `tls.crt` and `tls.key`, which reveals changes by others.
const CHECKSUM: &str = "caravel.io/acme-checksum";
/// The annotation with the directory URL of the CA that issued the certificate.
const DIRECTORY: &str = "caravel.io/acme-directory";

#[derive(Clone, Debug, PartialEq)]
pub enum SecretContent {
    /// A certificate is needed: there is no Secret, or this controller got the stored certificate
    /// from a different CA.
    Nothing,
    /// Somebody else created or changed the Secret, so it is left alone. The text says why.
    Unmanaged(&'static str),
    Certificate(Leaf),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Leaf {
    pub hosts: BTreeSet<String>,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// The certificate's identifier for renewal information (RFC 9773).
    pub id: Option<String>,
}

impl Leaf {
    pub fn parse(chain: &[u8]) -> Option<Self> {
        let der = CertificateDer::from_pem_slice(chain).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
        let Ok(Some(extension)) = parsed.subject_alternative_name() else {
            return None;
        };
        let names = &extension.value.general_names;
        let host = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(host) => Some(host.to_ascii_lowercase()),
            _ => None,
        };
        let validity = parsed.validity();
        let not_after = Timestamp::from_second(validity.not_after.timestamp());
        let id = CertificateIdentifier::try_from(&der).ok();
        Some(Self {
            hosts: names.iter().filter_map(host).collect(),
            not_before: Timestamp::from_second(validity.not_before.timestamp()).ok()?,
            not_after: not_after.unwrap_or(Timestamp::MAX),
            id: id.map(|id| id.to_string()),
        })
    }

    /// The certificate's lifetime in seconds.
    pub fn lifetime(&self) -> i64 {
        (self.not_after.as_second() - self.not_before.as_second()).max(0)
    }
}

/// Classifies the Secret. `directory` is the ACME directory URL of the configured CA.
pub fn content(secret: Option<&Secret>, directory: &str) -> SecretContent {
    let Some(secret) = secret else {
        return SecretContent::Nothing;
    };
    let annotation = |key| annotation(&secret.metadata, key);
    if annotation("cert-manager.io/certificate-name").is_some() {
        return SecretContent::Unmanaged("it belongs to cert-manager");
    }
    let Some(checksum) = annotation(CHECKSUM) else {
        return SecretContent::Unmanaged("somebody else created it");
    };
    match certificate::pem(secret) {
        Ok(pem) if digest(pem) == checksum => {
            let [chain, _key] = pem;
            let leaf = Leaf::parse(chain).filter(|_| annotation(DIRECTORY) == Some(directory));
            leaf.map_or(SecretContent::Nothing, SecretContent::Certificate)
        }
        _ => SecretContent::Unmanaged("somebody else changed its certificate"),
    }
}

/// Returns the write that stores a certificate chain and its private key. The other data and the
/// metadata of `stored` are kept.
///
/// # Errors
/// The proxies would not be able to use the chain. The error's text says why.
pub fn write(
    name: &ObjectName,
    stored: Option<&Secret>,
    (chain, key): &(String, String),
    directory: &str,
) -> Result<Action, String> {
    let mut secret = stored.cloned().unwrap_or_default();
    secret.metadata.namespace = Some(name.namespace.clone());
    secret.metadata.name = Some(name.name.clone());
    secret
        .type_
        .get_or_insert_with(|| "kubernetes.io/tls".into());
    secret.metadata.annotations.get_or_insert_default().extend([
        (CHECKSUM.to_owned(), digest([chain, key])),
        (DIRECTORY.to_owned(), directory.to_owned()),
    ]);
    let data = [("tls.crt", chain), ("tls.key", key)];
    let data = data.map(|(name, pem)| (name.to_owned(), ByteString(pem.clone().into())));
    secret.data.get_or_insert_default().extend(data);
    // Check that the proxies can load the result.
    certificate::pem(&secret)
        .and_then(|[chain, key]| certificate::from_pem(chain, key))
        .map_err(|error| error.to_string())?;
    Ok(match stored {
        Some(_) => Action::update(&secret),
        None => Action::create(&secret),
    })
}
