//! The public keys that verify service account tokens, and the stored state of a rotation of the
//! signing key (docs/adr/049).

use super::TokenError;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// An annotation with the ID of the signing key. It is set on the cluster's ClusterTrustBundle once
/// the key has been rotated. Nodes renew their pods' tokens when the annotation changes.
pub const KEY_ID: &str = "caravel.io/token-key-id";

/// A P-256 key, in the fields of a JWK.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey {
    pub kid: String,
    pub x: String,
    pub y: String,
}

impl PublicKey {
    /// Parses an uncompressed point: the byte 4, then x, then y.
    pub(super) fn new(point: &[u8]) -> Result<Self, TokenError> {
        if point.len() != 65 {
            return Err(TokenError::Key("not a P-256 key".into()));
        }
        Ok(Self {
            kid: URL_SAFE_NO_PAD.encode(Sha256::digest(point)),
            x: URL_SAFE_NO_PAD.encode(&point[1..33]),
            y: URL_SAFE_NO_PAD.encode(&point[33..]),
        })
    }

    pub(super) fn decoding(&self) -> Result<DecodingKey, TokenError> {
        DecodingKey::from_ec_components(&self.x, &self.y)
            .map_err(|error| TokenError::Key(error.to_string()))
    }
}

/// The last rotation of the signing key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRotation {
    /// When the rotation started, in Unix time.
    pub started: i64,
    /// The previous key, which verifies tokens until the rotation is finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<PublicKey>,
}

/// The key ID in the header of an ES256 token. The token is not verified.
pub fn key_id_of(token: &[u8]) -> Option<String> {
    let header = jsonwebtoken::decode_header(token).ok()?;
    header.kid.filter(|_| header.alg == Algorithm::ES256)
}
