//! Signs a certificate for an approved CertificateSigningRequest. The caller has checked the
//! subject, the names and the usages.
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

// These are DER tags.
const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// The index of the subject in a certificate's body. It follows the version, the serial number, the
/// algorithm, the issuer and the validity.
const SUBJECT_INDEX: usize = 5;
/// In Base64, this many bytes fill one PEM line of 64 characters.
const BYTES_PER_PEM_LINE: usize = 48;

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
        let mut params = draft_params(approved).map_err(failed_to("copy the requested names"))?;
        set_validity_and_serial(&mut params, NotBefore::Recent, now, ttl);
        let (_, ca) = x509_parser::parse_x509_certificate(&self.der).map_err(|_| malformed())?;
        params.not_after = params.not_after.min(ca.validity().not_after.to_datetime());
        let key = SubjectPublicKeyInfo::from_der(approved.public_key)
            .map_err(failed_to("read the requested key"))?;
        let draft = params
            .signed_by(&key, &self.issuer)
            .map_err(failed_to("sign a request"))?;
        let der = self.sign_with_subject(draft.der(), approved.subject)?;
        Ok(pem(&der))
    }

    /// Replaces the subject of the certificate `draft`, and signs it again. All values are in DER.
    fn sign_with_subject(
        &self,
        draft: &[u8],
        new_subject: &[u8],
    ) -> Result<Vec<u8>, CertificateError> {
        // A certificate is a sequence of its body (the TBSCertificate), the signature algorithm and
        // the signature.
        let parts = elements(draft).ok_or_else(malformed)?;
        let [draft_body, algorithm, _draft_signature] = parts[..] else {
            return Err(malformed());
        };
        let mut fields = elements(draft_body).ok_or_else(malformed)?;
        let subject_field = fields.get_mut(SUBJECT_INDEX).ok_or_else(malformed)?;
        *subject_field = new_subject;
        let body = encoded(SEQUENCE, &fields);
        let signature = self
            .issuer
            .key()
            .sign(&body)
            .map_err(failed_to("sign a request"))?;
        // A bit string's first byte is its number of unused bits.
        let bit_string = encoded(BIT_STRING, &[&[0], &signature]);
        Ok(encoded(SEQUENCE, &[&body, algorithm, &bit_string]))
    }
}

fn malformed() -> CertificateError {
    CertificateError::Request("its certificate cannot be encoded".to_owned())
}

fn draft_params(approved: &Approved<'_>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject("placeholder", None);
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    if approved.key_encipherment {
        params.key_usages.push(KeyUsagePurpose::KeyEncipherment);
    }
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
    let (_, parsed) = Any::from_der(sequence).ok()?;
    let mut rest = parsed.data;
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (after_element, _) = Any::from_der(rest).ok()?;
        let element_length = rest.len() - after_element.len();
        found.push(&rest[..element_length]);
        rest = after_element;
    }
    Some(found)
}

/// Encodes a DER element whose content is the concatenation of `parts`.
fn encoded(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    // DER writes a length without leading zeros. A length of 128 or more is preceded by its number
    // of bytes plus 0x80. For example, 5 is `05`, and 300 is `82 01 2c`.
    let padded_length = content.len().to_be_bytes();
    let leading_zeros = padded_length.iter().take_while(|byte| **byte == 0).count();
    let length = &padded_length[leading_zeros..];
    match length {
        [short] if *short < 0x80 => [&[tag], length, &content].concat(),
        _ => [&[tag, 0x80 | length.len() as u8], length, &content].concat(),
    }
}

fn pem(der: &[u8]) -> String {
    let lines = der
        .chunks(BYTES_PER_PEM_LINE)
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

    const OBJECT_IDENTIFIER: u8 = 0x06;
    const UTF8_STRING: u8 = 0x0c;
    const SET: u8 = 0x31;
    /// The OID 2.5.4.10, without its tag and length.
    const ORGANIZATION: &[u8] = &[0x55, 4, 10];
    /// The OID 2.5.4.3.
    const COMMON_NAME: &[u8] = &[0x55, 4, 3];

    /// Encodes one attribute of a subject.
    fn attribute(oid: &[u8], text: &str) -> Vec<u8> {
        let name = encoded(OBJECT_IDENTIFIER, &[oid]);
        let value = encoded(UTF8_STRING, &[text.as_bytes()]);
        encoded(SET, &[&encoded(SEQUENCE, &[&name, &value])])
    }

    #[test]
    fn the_certificate_has_every_group_and_does_not_outlive_the_ca() {
        let names = [
            attribute(ORGANIZATION, "a"),
            attribute(ORGANIZATION, "b"),
            attribute(ORGANIZATION, "c"),
            attribute(COMMON_NAME, "jane"),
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
        let leaf_pem = ca.sign_approved(&approved, now, 2 * CA_VALIDITY).unwrap();
        let leaf_der = parse_pem(&leaf_pem).remove(0);
        let verifier = crate::authn::tls::chain_verifier(&[ca.der().clone()]).unwrap();
        verifier
            .verify_client_cert(&leaf_der, &[], rustls::pki_types::UnixTime::now())
            .unwrap();
        let (_, leaf) = x509_parser::parse_x509_certificate(&leaf_der).unwrap();
        let (_, issuer) = x509_parser::parse_x509_certificate(ca.der()).unwrap();
        assert_eq!(leaf.subject().to_string(), "O=a, O=b, O=c, CN=jane");
        assert_eq!(leaf.validity().not_after, issuer.validity().not_after);
        assert!(!leaf.is_ca());
    }
}
