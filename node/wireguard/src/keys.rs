//! A node's Curve25519 keys, in base64 as `wg` writes them.

use std::fmt;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use boringtun::x25519;
use ring::{digest, hmac};
use serde::{Deserialize, Serialize};

/// Identifies a node in a datagram: the first eight bytes of its public key's SHA-256.
pub(crate) type NodeId = u64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PublicKey(pub(crate) [u8; 32]);

#[derive(Clone)]
pub struct PrivateKey(pub(crate) x25519::StaticSecret);

impl PublicKey {
    pub(crate) fn id(&self) -> NodeId {
        let hash = digest::digest(&digest::SHA256, &self.0);
        let first = hash.as_ref().first_chunk().copied();
        NodeId::from_be_bytes(first.unwrap_or_default())
    }
}

impl PrivateKey {
    pub fn generate() -> Self {
        Self(caravel_host::random::value::<[u8; 32]>().into())
    }

    pub fn public(&self) -> PublicKey {
        PublicKey(x25519::PublicKey::from(&self.0).to_bytes())
    }

    pub fn to_base64(&self) -> String {
        BASE64_STANDARD.encode(self.0.as_bytes())
    }

    /// Derives the keys that authenticate the pings and pongs with which nodes test their paths:
    /// one for sending to `peer`, and one for receiving from it. Returns `None` for a low-order
    /// public key, with which anybody could compute the derived keys. `own` is this node's public
    /// key.
    pub(crate) fn probe_keys(&self, own: PublicKey, peer: PublicKey) -> Option<[hmac::Key; 2]> {
        let shared = self.0.diffie_hellman(&peer.0.into());
        let root = hmac::Key::new(hmac::HMAC_SHA256, shared.as_bytes());
        let derive = |from: PublicKey, to: PublicKey| {
            let label = [b"caravel probe 1", &from.0[..], &to.0[..]].concat();
            hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&root, &label).as_ref())
        };
        if !shared.was_contributory() {
            return None;
        }
        Some([derive(own, peer), derive(peer, own)])
    }
}

/// A text that is not a key. The decoder's error is left out, because it may quote a private key.
#[derive(Debug, thiserror::Error)]
#[error("expected a key of 32 bytes in base64")]
pub struct BadKey;

fn decode(text: &str) -> Result<[u8; 32], BadKey> {
    let mut bytes = [0; 32];
    match BASE64_STANDARD.decode_slice(text, &mut bytes) {
        Ok(32) => Ok(bytes),
        _ => Err(BadKey),
    }
}

impl FromStr for PrivateKey {
    type Err = BadKey;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        decode(text.trim()).map(|bytes| Self(bytes.into()))
    }
}

impl FromStr for PublicKey {
    type Err = BadKey;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        decode(text).map(Self)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = BadKey;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        BASE64_STANDARD.encode(key.0)
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&String::from(*self))
    }
}
