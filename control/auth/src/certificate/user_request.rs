//! A certificate signing request for a user with any number of groups (RFC 2986).
//!
//! This module encodes the DER itself. A subject in `rcgen` holds only one attribute of each type,
//! so it could name only one group.

use crate::certificate::encoding::{der, ec_private_key, pem};
use rcgen::{KeyPair, PublicKeyData as _, SigningKey as _};
use x509_parser::asn1_rs::Tag;

type Failure = Box<dyn std::error::Error + Send + Sync>;

// The DER encodings of three object identifiers, and of an empty set of attributes.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ORGANIZATION: &[u8] = &[0x55, 4, 10];
const ECDSA_WITH_SHA256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
const NO_ATTRIBUTES: &[u8] = &[0xa0, 0];

/// A new P-256 key and a request for it, both in PEM.
pub fn create(user: &str, groups: &[String]) -> Result<(String, String), Failure> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let groups = groups.iter().map(|group| (ORGANIZATION, group.as_str()));
    let mut subject = Vec::new();
    for (oid, value) in groups.chain([(COMMON_NAME, user)]) {
        let value = der(Tag::Utf8String, &[value.as_bytes()])?;
        let attribute = der(Tag::Sequence, &[&der(Tag::Oid, &[oid])?, &value])?;
        subject.extend(der(Tag::Set, &[&attribute])?);
    }
    let (version, subject) = (
        der(Tag::Integer, &[&[0]])?,
        der(Tag::Sequence, &[&subject])?,
    );
    let public = key.subject_public_key_info();
    let info = der(Tag::Sequence, &[&version, &subject, &public, NO_ATTRIBUTES])?;
    let algorithm = der(Tag::Sequence, &[&der(Tag::Oid, &[ECDSA_WITH_SHA256])?])?;
    let signature = der(Tag::BitString, &[&[0], &key.sign(&info)?])?;
    let request = der(Tag::Sequence, &[&info, &algorithm, &signature])?;
    Ok((ec_private_key(&key)?, pem("CERTIFICATE REQUEST", &request)))
}
