//! DER and PEM encodings that rcgen does not write.

use base64::Engine as _;
use rcgen::KeyPair;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use x509_parser::asn1_rs::{
    Any, Class, FromDer as _, Header, Length, SerializeError, Tag, ToDer as _,
};

pub(crate) fn der(tag: Tag, parts: &[&[u8]]) -> Result<Vec<u8>, SerializeError> {
    let content = parts.concat();
    let constructed = tag == Tag::Sequence || tag == Tag::Set;
    let length = Length::Definite(content.len());
    let header = Header::new(Class::Universal, constructed, tag, length);
    Any::new(header, &content).to_der_vec()
}

pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let line = |bytes| base64::engine::general_purpose::STANDARD.encode(bytes) + "\n";
    // 48 bytes make a line of 64 characters.
    let lines: String = der.chunks(48).map(line).collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// Encodes a client's P-256 key as client-go writes it (RFC 5915). PKCS #8 would not work, because
/// the Java client fabric8 assumes that every PKCS #8 key is an RSA key.
///
/// The CAs' keys and the token key stay in PKCS #8, the only form that rcgen loads.
pub(crate) fn ec_private_key(key: &KeyPair) -> Result<String, rcgen::Error> {
    const VERSION: &[u8] = &[2, 1, 1];
    /// The ASN.1 field `[0]`, with the curve's OID, which Go and Java require.
    const P256: &[u8] = &[0xa0, 10, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
    /// The header of the ASN.1 field `[1]`, a bit string with the 65 bytes of the public key.
    const PUBLIC_KEY: &[u8] = &[0xa1, 68, 3, 66, 0];
    let encode = || {
        // The third member of PKCS #8 wraps the EC key, whose second member is the private scalar.
        let wrapped = member(key.serialized_der(), 2)?;
        let scalar = der(Tag::OctetString, &[member(wrapped, 1)?]).ok()?;
        der(
            Tag::Sequence,
            &[VERSION, &scalar, P256, PUBLIC_KEY, key.public_key_raw()],
        )
        .ok()
    };
    let encoded = encode().filter(|_| key.is_compatible(&rcgen::PKCS_ECDSA_P256_SHA256));
    Ok(pem(
        "EC PRIVATE KEY",
        &encoded.ok_or(rcgen::Error::CouldNotParseKeyPair)?,
    ))
}

/// Converts a key as Go writes it, in PKCS #1 or RFC 5915, to PKCS #8. Returns `None` for any other key.
pub(crate) fn pkcs8(key_pem: &str) -> Option<String> {
    const VERSION: &[u8] = &[2, 1, 0];
    /// The OID rsaEncryption, and no parameters.
    const RSA: &[u8] = &[6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1, 5, 0];
    /// The OID id-ecPublicKey.
    const EC: &[u8] = &[6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1];
    let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).ok()?;
    let algorithm = match &key {
        PrivateKeyDer::Pkcs1(_) => der(Tag::Sequence, &[RSA]),
        // The third member has the curve's OID.
        PrivateKeyDer::Sec1(_) => der(Tag::Sequence, &[EC, member(key.secret_der(), 2)?]),
        _ => return None,
    };
    let algorithm = algorithm.ok()?;
    let wrapped = der(Tag::OctetString, &[key.secret_der()]).ok()?;
    let key_info = der(Tag::Sequence, &[VERSION, &algorithm, &wrapped]).ok()?;
    Some(pem("PRIVATE KEY", &key_info))
}

/// The content of one member of a DER sequence.
fn member(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let (_, outer) = Any::from_der(sequence).ok()?;
    let mut rest = outer.data;
    for _ in 0..index {
        let (after, _skipped) = Any::from_der(rest).ok()?;
        rest = after;
    }
    let (_, wanted) = Any::from_der(rest).ok()?;
    Some(wanted.data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authn::tls;
    use crate::certificate::user_request;
    use crate::{Authority, certificate};
    use rustls::sign::CertifiedKey;
    use x509_parser::asn1_rs::Oid;

    #[test]
    fn client_keys_name_their_curve_and_match_their_certificates() {
        let authority = Authority::create("https://issuer").unwrap();
        let admin = authority.issue_admin().unwrap();
        let (key, request) = user_request::create("jane", &[]).unwrap();
        let signed = authority.sign_peer(1, &request).unwrap();
        for (cert, key) in [(admin.cert_pem, admin.key_pem), (signed, key)] {
            assert!(key.starts_with("-----BEGIN EC PRIVATE KEY-----\n"));
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
            let (_, curve) = Oid::from_der(member(key.secret_der(), 2).unwrap()).unwrap();
            assert_eq!(curve.to_id_string(), "1.2.840.10045.3.1.7");
            let pair = CertifiedKey::from_der(certificate::parse_pem(&cert), key, &tls::provider());
            assert_eq!(pair.unwrap().keys_match(), Ok(()));
        }
    }
}
