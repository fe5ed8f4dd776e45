//! Parses an OIDC provider's public keys (RFC 7517), and verifies tokens with them. It supports the
//! signature algorithms of RFC 7518 that upstream accepts. It does no I/O.
//!
//! A key's type and curve must fit the token's algorithm. Symmetric keys, and keys in a token's own
//! header, are never used. The crate `jsonwebtoken` is not used, because it lacks ES512 and would
//! add a second set of cryptography libraries.

use super::jwt::Token;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use p521::ecdsa::signature::Verifier as _;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::value::RawValue;

pub(crate) const ALGORITHMS: [&str; 9] = [
    "ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "RS256", "RS384", "RS512",
];
/// Bounds the work for a token without a key ID, which is tried against every key.
const MAX_KEYS: usize = 100;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Jwk {
    kid: String,
    kty: String,
    r#use: String,
    crv: String,
    n: String,
    e: String,
    x: String,
    y: String,
}

#[derive(Debug)]
enum Key {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// The curve and the uncompressed point.
    Ec(String, Vec<u8>),
}

/// A provider's keys, each with its key ID (`kid`).
#[derive(Debug)]
pub struct KeySet(Vec<(String, Key)>);

/// Why a provider's key set is rejected.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    #[error("failed to decode keys: {0}")]
    Decode(#[from] serde_json::Error),
    #[error("the key set has more than {MAX_KEYS} keys")]
    TooMany,
}

impl KeySet {
    /// Parses a JWK Set. Skips keys that are malformed, neither RSA nor EC, or meant for
    /// encryption.
    pub fn parse(json: &[u8]) -> Result<Self, KeySetError> {
        #[derive(Deserialize)]
        struct Document<'a> {
            #[serde(borrow)]
            keys: Vec<&'a RawValue>,
        }
        let document: Document<'_> = serde_json::from_slice(json)?;
        let keys = document.keys.iter().filter_map(|text| {
            // Upstream's Go decoder treats a null member as absent, so nulls are removed.
            let mut members: serde_json::Map<_, _> = serde_json::from_str(text.get()).ok()?;
            members.retain(|_, value| !value.is_null());
            let jwk = Jwk::deserialize(members).ok()?;
            let key = Key::of(&jwk)?;
            Some((jwk.kid, key))
        });
        let keys: Vec<_> = keys.take(MAX_KEYS + 1).collect();
        match keys.len() > MAX_KEYS {
            true => Err(KeySetError::TooMany),
            false => Ok(Self(keys)),
        }
    }

    pub fn verifies(&self, token: &Token<'_>) -> bool {
        let kid = &token.header.kid;
        let mut keys = self.0.iter().filter(|(id, _)| kid.is_empty() || id == kid);
        keys.any(|(_, key)| key.verifies(token))
    }
}

impl Key {
    fn of(jwk: &Jwk) -> Option<Self> {
        // Contrary to the RFC, some providers add base64 padding, or add or omit leading zeros.
        let number = |text: &str| {
            let bytes = URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()?;
            let first = bytes.iter().position(|byte| *byte != 0)?;
            Some(bytes[first..].to_vec())
        };
        let is_for_signatures = matches!(&*jwk.r#use, "" | "sig");
        if !is_for_signatures {
            return None;
        }
        if jwk.kty == "RSA" {
            let (n, e) = (number(&jwk.n)?, number(&jwk.e)?);
            return Some(Self::Rsa(RsaPublicKeyComponents { n, e }));
        }
        let coordinate_bytes: usize = match (&*jwk.kty, &*jwk.crv) {
            ("EC", "P-256") => 32,
            ("EC", "P-384") => 48,
            ("EC", "P-521") => 66,
            _ => return None,
        };
        // The leading 4 marks an uncompressed point (SEC 1).
        let mut point = vec![4];
        for coordinate in [number(&jwk.x)?, number(&jwk.y)?] {
            point.extend(std::iter::repeat_n(
                0,
                coordinate_bytes.checked_sub(coordinate.len())?,
            ));
            point.extend(coordinate);
        }
        Some(Self::Ec(jwk.crv.clone(), point))
    }

    fn verifies(&self, token: &Token<'_>) -> bool {
        let (message, signature_bytes) = (token.message.as_bytes(), token.signature.as_slice());
        match self {
            Self::Rsa(key) => {
                let algorithm = match &*token.header.alg {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                key.verify(algorithm, message, signature_bytes).is_ok()
            }
            Self::Ec(curve, point) => {
                let algorithm = match (&*token.header.alg, curve.as_str()) {
                    ("ES256", "P-256") => &signature::ECDSA_P256_SHA256_FIXED,
                    ("ES384", "P-384") => &signature::ECDSA_P384_SHA384_FIXED,
                    ("ES512", "P-521") => {
                        return verify_p521(point, message, signature_bytes).is_ok();
                    }
                    _ => return false,
                };
                let key = UnparsedPublicKey::new(algorithm, point);
                key.verify(message, signature_bytes).is_ok()
            }
        }
    }
}

fn verify_p521(
    point: &[u8],
    message: &[u8],
    signature_bytes: &[u8],
) -> Result<(), p521::ecdsa::Error> {
    let key = p521::ecdsa::VerifyingKey::from_sec1_bytes(point)?;
    key.verify(
        message,
        &p521::ecdsa::Signature::from_slice(signature_bytes)?,
    )
}
