//! Parses PKCS#10 requests and PEM certificates into the fields that validation and signers need.

use std::net::IpAddr;

use x509_parser::error::{PEMError, X509Error};
use x509_parser::pem::Pem;
use x509_parser::prelude::{
    FromDer as _, GeneralName, ParsedExtension, X509CertificationRequest, X509Name,
};
use x509_parser::public_key::PublicKey;

/// The maximum size of a request in PEM, in bytes. Real requests are a few KiB.
const REQUEST_MAX: usize = 64 * 1024;

/// A certificate request whose signature has been verified.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The subject, in DER.
    pub subject: Vec<u8>,
    /// The SubjectPublicKeyInfo, in DER.
    pub public_key: Vec<u8>,
    pub rsa_bits: Option<usize>,
    pub common_names: Vec<String>,
    pub organizations: Vec<String>,
    /// Whether the subject has an attribute that cannot be read as text, and so is missing from
    /// `common_names` and `organizations`.
    pub unreadable_subject: bool,
    pub dns_names: Vec<String>,
    pub ips: Vec<IpAddr>,
    pub emails: Vec<String>,
    pub uris: Vec<String>,
}

/// Why a certificate request is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("may not be more than {REQUEST_MAX} bytes")]
    TooLarge,
    #[error("malformed PEM block: {0}")]
    Pem(#[source] PEMError),
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    BlockType,
    #[error("malformed certificate request: it is truncated or not DER")]
    NotDer,
    #[error("malformed certificate request: {0}")]
    Malformed(#[source] X509Error),
    #[error("malformed certificate request: trailing data")]
    TrailingData,
    #[error("unsupported key or signature algorithm: use ECDSA P-256 or P-384, Ed25519, or RSA")]
    Algorithm,
    #[error("an RSA key must have at least 2048 bits")]
    ShortKey,
    #[error("the signature does not match the public key")]
    Signature,
    #[error("cannot parse IP address of length {0}")]
    AddressLength(usize),
}

impl Request {
    pub fn from_pem(pem: &[u8]) -> Result<Self, RequestError> {
        if pem.len() > REQUEST_MAX {
            return Err(RequestError::TooLarge);
        }
        match Pem::iter_from_buffer(pem).next() {
            Some(Ok(block)) if block.label == "CERTIFICATE REQUEST" => {
                Self::from_der(&block.contents)
            }
            Some(Err(error)) => Err(RequestError::Pem(error)),
            _ => Err(RequestError::BlockType),
        }
    }

    pub fn from_der(der: &[u8]) -> Result<Self, RequestError> {
        let (rest, parsed) = X509CertificationRequest::from_der(der).map_err(|error| {
            match X509Error::from(error) {
                X509Error::NomError(_) => RequestError::NotDer,
                other => RequestError::Malformed(other),
            }
        })?;
        if !rest.is_empty() {
            return Err(RequestError::TrailingData);
        }
        let info = &parsed.certification_request_info;
        let mut request = Self::with_subject(&info.subject);
        request.public_key = info.subject_pki.raw.to_vec();
        if let Ok(PublicKey::RSA(key)) = info.subject_pki.parsed() {
            request.rsa_bits = Some(8 * key.modulus.iter().skip_while(|byte| **byte == 0).count());
        }
        parsed.verify_signature().map_err(|error| match error {
            X509Error::SignatureUnsupportedAlgorithm => RequestError::Algorithm,
            _ if request.rsa_bits.is_some_and(|bits| bits < 2048) => RequestError::ShortKey,
            _ => RequestError::Signature,
        })?;
        for extension in parsed.requested_extensions().into_iter().flatten() {
            if let ParsedExtension::SubjectAlternativeName(names) = extension {
                names
                    .general_names
                    .iter()
                    .try_for_each(|name| request.add_alternative_name(name))?;
            }
        }
        Ok(request)
    }

    fn with_subject(subject: &X509Name<'_>) -> Self {
        Self {
            subject: subject.as_raw().to_vec(),
            common_names: subject
                .iter_common_name()
                .flat_map(|attribute| attribute.as_str())
                .map(str::to_owned)
                .collect(),
            organizations: subject
                .iter_organization()
                .flat_map(|attribute| attribute.as_str())
                .map(str::to_owned)
                .collect(),
            unreadable_subject: subject
                .iter_attributes()
                .any(|attribute| attribute.as_str().is_err()),
            ..Self::default()
        }
    }

    fn add_alternative_name(&mut self, name: &GeneralName<'_>) -> Result<(), RequestError> {
        match *name {
            GeneralName::DNSName(name) => self.dns_names.push(name.to_owned()),
            GeneralName::RFC822Name(email) => self.emails.push(email.to_owned()),
            GeneralName::URI(uri) => self.uris.push(uri.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let ip = <[u8; 4]>::try_from(bytes)
                    .map(IpAddr::from)
                    .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                self.ips
                    .push(ip.map_err(|_| RequestError::AddressLength(bytes.len()))?);
            }
            _ => {}
        }
        Ok(())
    }
}

#[derive(Clone, Debug)]
pub struct Certificate {
    pub der: Vec<u8>,
    pub public_key: Vec<u8>,
    pub is_ca: bool,
    /// The start of the validity period, in seconds since 1970. `not_after` is the end of that
    /// period.
    pub not_before: i64,
    pub not_after: i64,
}

/// Why a list of PEM certificates is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ChainError {
    #[error("entry {0} is not a PEM block without headers: {1}")]
    Pem(usize, #[source] PEMError),
    #[error("only CERTIFICATE PEM blocks are allowed, found {0:?}")]
    BlockType(String),
    #[error("entry {0} does not parse as X.509")]
    Malformed(usize, #[source] X509Error),
    #[error("must contain at least one CERTIFICATE PEM block")]
    Empty,
}

/// Parses one or more PEM certificates, and rejects any other type of block.
pub fn certificates(pem: &[u8]) -> Result<Vec<Certificate>, ChainError> {
    let mut all = Vec::new();
    for (index, block) in Pem::iter_from_buffer(pem).enumerate() {
        let block = block.map_err(|error| ChainError::Pem(index, error))?;
        if block.label != "CERTIFICATE" {
            return Err(ChainError::BlockType(block.label));
        }
        let parsed = block
            .parse_x509()
            .map_err(|error| ChainError::Malformed(index, error.into()))?;
        all.push(Certificate {
            der: block.contents.clone(),
            public_key: parsed.public_key().raw.to_vec(),
            is_ca: parsed.is_ca(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        });
    }
    if all.is_empty() {
        return Err(ChainError::Empty);
    }
    Ok(all)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    pub fn request() -> rcgen::CertificateSigningRequest {
        let params = CertificateParams::new(["a.example.com".to_owned(), "192.0.2.1".to_owned()]);
        params
            .unwrap()
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
    }

    pub fn certificate(is_ca: bool) -> String {
        let mut params = CertificateParams::default();
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
            .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
    }

    #[test]
    fn a_request_that_is_truncated_or_has_a_changed_byte_is_refused() {
        let der = request().der().to_vec();
        let parsed = Request::from_der(&der).unwrap();
        assert_eq!(
            (&*parsed.dns_names[0], parsed.ips.len()),
            ("a.example.com", 1)
        );
        for at in 0..der.len() {
            assert!(Request::from_der(&der[..at]).is_err());
            let mut changed = der.clone();
            changed[at] ^= 0x10;
            // The signature does not cover the DER headers around the signed part. A change there
            // may be accepted, but the parsed fields must then be unchanged.
            let same = |other: Request| {
                (other.subject, other.public_key, other.dns_names)
                    == (
                        parsed.subject.clone(),
                        parsed.public_key.clone(),
                        parsed.dns_names.clone(),
                    )
            };
            assert!(
                Request::from_der(&changed).ok().is_none_or(same),
                "byte {at}"
            );
        }
    }
}
