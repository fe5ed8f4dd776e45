//! Signs a certificate for an approved CertificateSigningRequest. The caller has checked subject, names and usages.
//!
//! rcgen keeps only one value per subject attribute, but a user in several groups needs several `O`
//! values. So rcgen builds a draft with a placeholder subject. The request's subject is then put in
//! its place, and the CA signs the result again.

use super::{Ca, CertificateError, NotBefore, failed_to, set_validity_and_serial, subject};
use base64::Engine as _;
use rcgen::{
    CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType, SigningKey as _,
    SubjectPublicKeyInfo,
};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};
use x509_parser::asn1_rs::{Any, FromDer as _};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// The index of the subject in a TBSCertificate: after version, serial number, algorithm, issuer and validity.
const SUBJECT_INDEX: usize = 5;

/// The contents of a leaf certificate.
pub struct Approved<'a> {
    /// The subject's distinguished name in DER.
    pub subject: &'a [u8],
    /// SubjectPublicKeyInfo in DER.
    pub public_key: &'a [u8],
    pub dns_names: &'a [String],
    pub ips: &'a [IpAddr],
    pub emails: &'a [String],
    pub uris: &'a [String],
    /// Whether this is a serving certificate. Otherwise it is a client certificate. It is never
    /// both.
    pub serves: bool,
    pub key_encipherment: bool,
}

impl Ca {
    /// The certificate in PEM. It expires after `ttl`, or with the CA if that is sooner.
    pub fn sign_approved(
        &self,
        approved: &Approved<'_>,
        now: SystemTime,
        ttl: Duration,
    ) -> Result<String, CertificateError> {
        let malformed =
            || CertificateError::Request("its certificate cannot be encoded".to_owned());
        let mut params = params(approved).map_err(failed_to("copy the requested names"))?;
        set_validity_and_serial(&mut params, NotBefore::Recent, now, ttl);
        let (_, ca) = x509_parser::parse_x509_certificate(&self.der).map_err(|_| malformed())?;
        params.not_after = params.not_after.min(ca.validity().not_after.to_datetime());
        let key = SubjectPublicKeyInfo::from_der(approved.public_key)
            .map_err(failed_to("read the requested key"))?;
        let draft = params
            .signed_by(&key, &self.issuer)
            .map_err(failed_to("sign a request"))?;

        let Some(&[body, algorithm, _]) = elements(draft.der()).as_deref() else {
            return Err(malformed());
        };
        let mut fields = elements(body).ok_or_else(malformed)?;
        *fields.get_mut(SUBJECT_INDEX).ok_or_else(malformed)? = approved.subject;
        let body = encoded(SEQUENCE, &fields);
        let signature = self
            .issuer
            .key()
            .sign(&body)
            .map_err(failed_to("sign a request"))?;
        // A bit string's first byte is its number of unused bits.
        let signature = encoded(BIT_STRING, &[&[0], &signature]);
        Ok(pem(&encoded(SEQUENCE, &[&body, algorithm, &signature])))
    }
}

fn params(approved: &Approved<'_>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject("placeholder", None);
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.key_usages.extend(
        approved
            .key_encipherment
            .then_some(KeyUsagePurpose::KeyEncipherment),
    );
    params.extended_key_usages = vec![if approved.serves {
        ExtendedKeyUsagePurpose::ServerAuth
    } else {
        ExtendedKeyUsagePurpose::ClientAuth
    }];
    let names = &mut params.subject_alt_names;
    for name in approved.dns_names {
        names.push(SanType::DnsName(name.as_str().try_into()?));
    }
    for email in approved.emails {
        names.push(SanType::Rfc822Name(email.as_str().try_into()?));
    }
    for uri in approved.uris {
        names.push(SanType::URI(uri.as_str().try_into()?));
    }
    names.extend(approved.ips.iter().copied().map(SanType::IpAddress));
    Ok(params)
}

/// The encoded elements of a DER sequence.
fn elements(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let (mut rest, mut elements) = (Any::from_der(sequence).ok()?.1.data, Vec::new());
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        elements.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(elements)
}

/// Encodes a DER element whose content is the concatenation of `parts`.
fn encoded(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = content.len().to_be_bytes();
    let length = &length[length.iter().take_while(|byte| **byte == 0).count()..];
    match length {
        [short] if *short < 0x80 => [&[tag], length, &content].concat(),
        _ => [&[tag, 0x80 | length.len() as u8], length, &content].concat(),
    }
}

fn pem(der: &[u8]) -> String {
    let lines = der
        .chunks(48)
        .map(|line| base64::engine::general_purpose::STANDARD.encode(line) + "\n");
    format!(
        "-----BEGIN CERTIFICATE-----\n{}-----END CERTIFICATE-----\n",
        lines.collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate::{CA_VALIDITY, parse_pem};
    use rcgen::PublicKeyData as _;

    #[test]
    fn the_certificate_has_every_group_and_does_not_outlive_the_ca() {
        // Encodes one attribute of a subject. `oid` is the last number of its OID: 2.5.4.10 is O,
        // and 2.5.4.3 is CN. The tag 0x0c is UTF8String, and 0x31 is SET.
        let attribute = |oid: u8, text: &str| {
            let pair = encoded(
                SEQUENCE,
                &[&[6, 3, 0x55, 4, oid], &encoded(0x0c, &[text.as_bytes()])],
            );
            encoded(0x31, &[&pair])
        };
        let names = [
            attribute(10, "a"),
            attribute(10, "b"),
            attribute(10, "c"),
            attribute(3, "jane"),
        ];
        let approved = Approved {
            subject: &encoded(SEQUENCE, &[&names.concat()]),
            public_key: &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .unwrap()
                .subject_public_key_info(),
            dns_names: &[],
            ips: &[],
            emails: &["jane@example.com".to_owned()],
            uris: &[],
            serves: false,
            key_encipherment: false,
        };
        let now = caravel_host::clock::machine();
        let ca = Ca::create("ca", now).unwrap();
        let leaf = parse_pem(&ca.sign_approved(&approved, now, 2 * CA_VALIDITY).unwrap()).remove(0);
        let verifier = crate::authn::tls::chain_verifier(&[ca.der().clone()]).unwrap();
        verifier
            .verify_client_cert(&leaf, &[], rustls::pki_types::UnixTime::now())
            .unwrap();
        let [leaf, ca] =
            [&leaf, ca.der()].map(|der| x509_parser::parse_x509_certificate(der).unwrap().1);
        assert_eq!(leaf.subject().to_string(), "O=a, O=b, O=c, CN=jane");
        assert_eq!(leaf.validity().not_after, ca.validity().not_after);
        assert!(!leaf.is_ca());
    }
}
