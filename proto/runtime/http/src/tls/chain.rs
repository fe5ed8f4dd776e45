//! Verifies a certificate chain by the rules of Go's crypto/x509 (verify.go). It is the fallback
//! for chains that webpki rejects.
//!
//! Unlike webpki, Go accepts:
//! - a leaf that is itself a trusted root, or is marked as a CA;
//! - `anyExtendedKeyUsage`;
//! - certificate policies that are marked critical;
//! - wildcards such as `*.local`.
//!
//! This module rejects every CA with name or policy constraints, because it cannot evaluate them.

use std::net::IpAddr;

use rustls::CertificateError;
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use x509_parser::prelude::{
    FromDer as _, GeneralName, ParsedExtension, X509Certificate, X509Version,
};

/// Bounds the search for a chain, since the server chooses the intermediates.
const MAX_SIGNATURE_CHECKS: u32 = 16;

/// Checks, in this order, that the leaf is usable, that it is a root or has a chain to one, and
/// that one of its subject alternative names matches `name`.
pub(super) fn verify(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    roots: &[CertificateDer<'_>],
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let parsed = parse(leaf)?;
    check_usable(&parsed, now)?;
    let is_leaf_a_root = roots.iter().any(|root| root.as_ref() == leaf.as_ref());
    if !is_leaf_a_root {
        let roots: Vec<_> = roots.iter().flat_map(parse).collect();
        let intermediates: Vec<_> = intermediates.iter().flat_map(parse).collect();
        let issuers = Issuers {
            roots: &roots,
            intermediates: &intermediates,
            now,
        };
        let mut budget = MAX_SIGNATURE_CHECKS;
        if !issuers.has_chain_to_root(&parsed, 0, &mut budget) {
            return Err(CertificateError::UnknownIssuer);
        }
    }
    let names = parsed.subject_alternative_name().ok().flatten();
    let mut names = names
        .iter()
        .flat_map(|extension| &extension.value.general_names);
    if !names.any(|presented| name_matches(presented, name)) {
        return Err(CertificateError::NotValidForName);
    }
    Ok(())
}

struct Issuers<'a> {
    roots: &'a [X509Certificate<'a>],
    intermediates: &'a [X509Certificate<'a>],
    now: UnixTime,
}

impl Issuers<'_> {
    /// Whether a valid chain leads from `child` to a root. `depth` counts the intermediates from
    /// the leaf up to and including `child`. `budget` is the number of signature checks that
    /// remain. The search is depth-first, and tries roots before intermediates.
    fn has_chain_to_root(&self, child: &X509Certificate<'_>, depth: u32, budget: &mut u32) -> bool {
        let roots = self.roots.iter().map(|root| (root, true));
        let intermediates = self.intermediates.iter().map(|issuer| (issuer, false));
        for (issuer, is_root) in roots.chain(intermediates) {
            // Comparing the signed contents (`tbs_certificate`) keeps a self-signed certificate
            // from being its own issuer.
            let is_candidate = issuer.subject().as_raw() == child.issuer().as_raw()
                && issuer.tbs_certificate.as_ref() != child.tbs_certificate.as_ref()
                && may_issue(issuer, is_root, depth)
                && check_usable(issuer, self.now).is_ok();
            if !is_candidate || *budget == 0 {
                continue;
            }
            *budget -= 1;
            let algorithms = super::provider().signature_verification_algorithms.all;
            let key = SubjectPublicKeyInfoDer::from(issuer.public_key().raw);
            let has_signed_child = is_signed_by(
                &key,
                algorithms,
                child.tbs_certificate.as_ref(),
                &child.signature_value.data,
            );
            if has_signed_child && (is_root || self.has_chain_to_root(issuer, depth + 1, budget)) {
                return true;
            }
        }
        false
    }
}

/// Whether the certificate is a CA. X.509 versions before 3 have no such flag, and count as CAs.
pub(super) fn is_ca(der: &CertificateDer<'_>) -> bool {
    parse(der)
        .is_ok_and(|certificate| certificate.version() != X509Version::V3 || certificate.is_ca())
}

/// Whether `issuer` may sign certificates, with `depth` intermediates between it and the leaf.
fn may_issue(issuer: &X509Certificate<'_>, is_root: bool, depth: u32) -> bool {
    // A certificate older than version 3 has no extensions, and is a CA only if it is a root.
    let mut is_ca = is_root && issuer.version() != X509Version::V3;
    for extension in issuer.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::BasicConstraints(constraints) => {
                is_ca = constraints.ca
                    && constraints
                        .path_len_constraint
                        .is_none_or(|limit| depth <= limit);
            }
            ParsedExtension::KeyUsage(usage) if !usage.key_cert_sign() => return false,
            ParsedExtension::NameConstraints(_) | ParsedExtension::PolicyConstraints(_) => {
                return false;
            }
            _ => {}
        }
    }
    is_ca
}

/// Checks the validity period and the extensions, as is required of every certificate in a chain.
fn check_usable(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    // Fails for an extension that occurs twice.
    certificate
        .extensions_map()
        .or(Err(CertificateError::BadEncoding))?;
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::ExtendedKeyUsage(usage) if !usage.server_auth && !usage.any => {
                return Err(CertificateError::InvalidPurpose);
            }
            ParsedExtension::ParseError { .. } => return Err(CertificateError::BadEncoding),
            // These extensions are known, and so may be critical.
            ParsedExtension::BasicConstraints(_)
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::CRLDistributionPoints(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_) => {}
            _ if extension.critical => return Err(CertificateError::UnhandledCriticalExtension),
            _ => {}
        }
    }
    Ok(())
}

fn name_matches(presented: &GeneralName<'_>, name: &ServerName<'_>) -> bool {
    match (presented, name) {
        (GeneralName::IPAddress(bytes), ServerName::IpAddress(address)) => {
            match IpAddr::from(*address) {
                IpAddr::V4(address) => {
                    *bytes == address.octets() || *bytes == address.to_ipv6_mapped().octets()
                }
                IpAddr::V6(address) => *bytes == address.octets(),
            }
        }
        (GeneralName::DNSName(pattern), ServerName::DnsName(host)) => {
            let host: &str = host.as_ref();
            let host = host.strip_suffix('.').unwrap_or(host);
            // A wildcard stands for exactly one label: `*.test` matches `a.test`, not `a.b.test`.
            match (pattern.strip_prefix("*."), host.split_once('.')) {
                (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent),
                _ => pattern.eq_ignore_ascii_case(host),
            }
        }
        _ => false,
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        _ => Err(CertificateError::BadEncoding),
    }
}

pub(super) fn public_key(
    der: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    Ok(parse(der)?.public_key().raw.to_vec().into())
}

/// Whether any of `algorithms` verifies the signature. Trying them all is cheap, because webpki
/// rejects an algorithm for another key type without computing anything.
pub(super) fn is_signed_by(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    webpki::RawPublicKeyEntity::try_from(key).is_ok_and(|key| {
        algorithms
            .iter()
            .any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}
