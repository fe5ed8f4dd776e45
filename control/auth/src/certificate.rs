//! Creates X.509 CAs and issues certificates from them.
//!
//! All generated keys are ECDSA P-256. A certificate's subject, names and usages come from its [`Profile`]: only the
//! public key is taken from a signing request. Certificates are backdated: see [`NotBefore`].

mod approved;
pub(crate) mod encoding;
pub mod signing_time;
pub mod user_request;
pub mod validity;

pub use approved::Approved;
use encoding::ec_private_key;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use rustls_pki_types::CertificateDer;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

/// As in kubeadm, a CA is valid for ten years, and a leaf certificate for one.
pub const CA_VALIDITY: Duration = Duration::from_secs(3650 * 24 * 60 * 60);
pub const LEAF_VALIDITY: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The attribute of a subject in which Kubernetes expects the user's UID.
pub(crate) const UID_ATTRIBUTE: [u64; 8] = [1, 3, 6, 1, 4, 1, 57683, 2];
/// How far a `NotBefore::Recent` certificate is backdated, to allow for clock skew.
const SKEW: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot {what}: {source}")]
    Make {
        what: &'static str,
        source: rcgen::Error,
    },
    #[error("name {0:?} is not a valid DNS name")]
    DnsName(String),
    #[error("the certificate signing request is not acceptable: {0}")]
    Request(String),
    #[error("{0} holds no certificate in PEM form")]
    NoPem(&'static str),
}

fn failed_to(what: &'static str) -> impl FnOnce(rcgen::Error) -> CertificateError {
    move |source| CertificateError::Make { what, source }
}

/// A certificate and its newly generated private key.
#[derive(Clone, Debug)]
pub struct Issued {
    pub cert_pem: String,
    pub key_pem: String,
}

/// When a new certificate becomes valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotBefore {
    /// In 1970, so that even a machine whose clock is far behind accepts the certificate.
    Epoch,
    /// Five minutes ago. This is for clients that renew after a fraction of the validity period,
    /// and would renew at once if that period began in 1970.
    Recent,
}

/// The subject, names and usages of a leaf certificate.
#[derive(Clone, Debug)]
pub enum Profile {
    /// A user: CN = name, O = group.
    Client { name: String, group: Option<String> },
    /// A client certificate for a node, its DNS server or its Ingress proxy. If `uid` is not empty,
    /// it is put in the subject, to distinguish this machine from a revoked one of the same name.
    Machine {
        name: String,
        group: Option<String>,
        uid: String,
    },
    /// A serving certificate for these DNS names and addresses.
    Server {
        name: String,
        group: Option<String>,
        dns: Vec<String>,
        ips: Vec<IpAddr>,
    },
    /// A certificate for both serving and client authentication, as servers use between each other.
    Peer {
        name: String,
        group: Option<String>,
        dns: Vec<String>,
        ips: Vec<IpAddr>,
    },
}

/// A CA with its private key.
pub struct Ca {
    cert_pem: String,
    key_pem: String,
    der: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl std::fmt::Debug for Ca {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ca").finish_non_exhaustive()
    }
}

impl Ca {
    pub fn create(name: &str, now: SystemTime) -> Result<Self, CertificateError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(failed_to("generate a CA key"))?;
        let cert = ca_params(name, now)
            .self_signed(&key)
            .map_err(failed_to("sign a CA certificate"))?;
        Self::load(&cert.pem(), &key.serialize_pem())
    }

    /// Creates a new CA and its cross-certificate. The cross-certificate has the new CA's name and
    /// key, but is signed by this CA.
    pub(crate) fn successor(
        &self,
        name: &str,
        now: SystemTime,
    ) -> Result<(Self, String), CertificateError> {
        // Verifiers find an issuer by its name, so every CA gets a unique name.
        let name = format!("{name}-{:08x}", caravel_host::random::value::<u32>());
        let next = Self::create(&name, now)?;
        let mut params = ca_params(&name, now);
        params.use_authority_key_identifier_extension = true;
        let cross_certificate = params
            .signed_by(next.issuer.key(), &self.issuer)
            .map_err(failed_to("cross-sign the new CA"))?;
        Ok((next, cross_certificate.pem()))
    }

    /// A new certificate for this CA, with the same name and key, in PEM. Both the old and the new
    /// certificate verify everything that the CA signs.
    pub(crate) fn renewed(&self, now: SystemTime) -> Result<String, CertificateError> {
        let name = || {
            let (_, own) = x509_parser::parse_x509_certificate(&self.der).ok()?;
            let name = own.subject().iter_common_name().next()?;
            name.as_str().ok().map(str::to_owned)
        };
        let name = name().ok_or(CertificateError::NoPem("the CA"))?;
        let renewed = ca_params(&name, now).self_signed(self.issuer.key());
        Ok(renewed.map_err(failed_to("renew the CA"))?.pem())
    }

    pub fn load(cert_pem: &str, key_pem: &str) -> Result<Self, CertificateError> {
        let key = KeyPair::from_pem(key_pem).map_err(failed_to("read a CA key"))?;
        let der = parse_pem(cert_pem)
            .into_iter()
            .next()
            .ok_or(CertificateError::NoPem("the CA certificate"))?;
        let issuer =
            Issuer::from_ca_cert_der(&der, key).map_err(failed_to("read a CA certificate"))?;
        Ok(Self {
            cert_pem: cert_pem.to_owned(),
            key_pem: key_pem.to_owned(),
            der,
            issuer,
        })
    }

    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    pub(crate) fn key_pem(&self) -> &str {
        &self.key_pem
    }

    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    pub fn issue(
        &self,
        profile: &Profile,
        now: SystemTime,
        ttl: Duration,
    ) -> Result<Issued, CertificateError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(failed_to("generate a key"))?;
        let cert = leaf_params(profile, NotBefore::Epoch, now, ttl)?
            .signed_by(&key, &self.issuer)
            .map_err(failed_to("sign a certificate"))?;
        // A client's key is encoded as client-go does it, because some clients assume that every
        // PKCS #8 key is an RSA key.
        let key_pem = match profile {
            Profile::Client { .. } | Profile::Machine { .. } => {
                ec_private_key(&key).map_err(failed_to("encode a key"))?
            }
            Profile::Server { .. } | Profile::Peer { .. } => key.serialize_pem(),
        };
        Ok(Issued {
            cert_pem: cert.pem(),
            key_pem,
        })
    }

    /// Signs the public key of a CSR, after verifying the CSR's signature. The CSR's subject and
    /// extensions are ignored.
    pub fn sign_request(
        &self,
        csr_pem: &str,
        profile: &Profile,
        start: NotBefore,
        now: SystemTime,
        ttl: Duration,
    ) -> Result<String, CertificateError> {
        let mut request = CertificateSigningRequestParams::from_pem(csr_pem)
            .map_err(|e| CertificateError::Request(e.to_string()))?;
        request.params = leaf_params(profile, start, now, ttl)?;
        Ok(request
            .signed_by(&self.issuer)
            .map_err(failed_to("sign a request"))?
            .pem())
    }
}

/// Generates a private key and a CSR for it, both in PEM. A joining node sends the CSR.
pub fn signing_request(name: &str) -> Result<(String, String), CertificateError> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .map_err(failed_to("generate a key"))?;
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(name, None);
    let request = params
        .serialize_request(&key)
        .map_err(failed_to("create a signing request"))?;
    Ok((
        key.serialize_pem(),
        request
            .pem()
            .map_err(failed_to("encode a signing request"))?,
    ))
}

/// The certificates of a PEM text, in order; anything else in it is skipped.
pub fn parse_pem(text: &str) -> Vec<CertificateDer<'static>> {
    use rustls_pki_types::pem::PemObject as _;
    CertificateDer::pem_slice_iter(text.as_bytes())
        .filter_map(Result::ok)
        .collect()
}

fn ca_params(name: &str, now: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(name, None);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::CrlSign,
    ];
    set_validity_and_serial(&mut params, NotBefore::Epoch, now, CA_VALIDITY);
    params
}

fn leaf_params(
    profile: &Profile,
    start: NotBefore,
    now: SystemTime,
    ttl: Duration,
) -> Result<CertificateParams, CertificateError> {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    let no_alt_names: (&[String], &[IpAddr]) = (&[], &[]);
    let (name, group, (dns_names, ips), uses) = match profile {
        Profile::Client { name, group } | Profile::Machine { name, group, .. } => {
            (name, group, no_alt_names, vec![ClientAuth])
        }
        Profile::Server {
            name,
            group,
            dns,
            ips,
        } => (
            name,
            group,
            (dns.as_slice(), ips.as_slice()),
            vec![ServerAuth],
        ),
        Profile::Peer {
            name,
            group,
            dns,
            ips,
        } => (
            name,
            group,
            (dns.as_slice(), ips.as_slice()),
            vec![ServerAuth, ClientAuth],
        ),
    };
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(name, group.as_deref());
    if let Profile::Machine { uid, .. } = profile
        && !uid.is_empty()
    {
        let attribute = DnType::CustomDnType(UID_ATTRIBUTE.into());
        params.distinguished_name.push(attribute, uid.as_str());
    }
    for dns in dns_names {
        let invalid = |_| CertificateError::DnsName(dns.clone());
        let dns = dns.clone().try_into().map_err(invalid)?;
        params.subject_alt_names.push(SanType::DnsName(dns));
    }
    params
        .subject_alt_names
        .extend(ips.iter().map(|ip| SanType::IpAddress(*ip)));
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::KeyEncipherment,
    ];
    params.extended_key_usages = uses;
    params.use_authority_key_identifier_extension = true;
    set_validity_and_serial(&mut params, start, now, ttl);
    Ok(params)
}

fn subject(name: &str, group: Option<&str>) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    if let Some(group) = group {
        subject.push(DnType::OrganizationName, group);
    }
    subject.push(DnType::CommonName, name);
    subject
}

fn set_validity_and_serial(
    params: &mut CertificateParams,
    start: NotBefore,
    now: SystemTime,
    ttl: Duration,
) {
    params.not_before = match start {
        NotBefore::Epoch => SystemTime::UNIX_EPOCH.into(),
        // After the wall clock was set back, the caller's `now` can stay ahead of that clock for a
        // while. The certificate must still be valid immediately, so use the earlier of the two.
        NotBefore::Recent => (now.min(caravel_api::clock::trusted()) - SKEW).into(),
    };
    params.not_after = (now + ttl).into();
    let mut serial: [u8; 16] = caravel_host::random::value();
    // A serial number must be positive.
    serial[0] &= 0x7f;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
}

/// The SHA-256 of the first certificate of a PEM text, in hex. Join tokens identify the cluster CA
/// by this hash.
pub fn hash_of_first(pem: &str) -> Option<String> {
    hashes(pem).into_iter().next()
}

/// SHA-256 (hex) of each certificate of a PEM text.
pub fn hashes(pem: &str) -> Vec<String> {
    use sha2::Digest as _;
    let all = parse_pem(pem).into_iter();
    all.map(|der| hex::encode(sha2::Sha256::digest(der)))
        .collect()
}

/// A Node annotation with the comma-separated [`hashes`] of the CAs that the node trusts. The first
/// CA signed the node's certificates. Nodes set it only in a cluster whose CA was rotated.
pub const TRUSTED_CAS: &str = "caravel.io/trusted-cas";
/// A Node annotation with the expiry of the node's current client certificate, in Unix time. An
/// expired certificate can be renewed only if its expiry is not earlier than the annotation's.
pub const CERTIFICATE_EXPIRY: &str = "caravel.io/certificate-expiry";
/// The signer of the ClusterTrustBundle with the cluster's CAs.
pub const SERVING_SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_valid_at_once_even_if_the_signing_time_is_in_the_future() {
        let mut params = CertificateParams::default();
        let ahead = caravel_host::clock::machine() + CA_VALIDITY;
        set_validity_and_serial(&mut params, NotBefore::Recent, ahead, LEAF_VALIDITY);
        assert!(SystemTime::from(params.not_before) < caravel_host::clock::machine());
        assert_eq!(SystemTime::from(params.not_after), ahead + LEAF_VALIDITY);
    }
}
