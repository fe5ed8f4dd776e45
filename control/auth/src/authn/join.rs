//! Join tokens, with which a new machine and the cluster authenticate each other.
//!
//! The format is `K10<SHA-256 of the cluster CA>::<id>:<secret>`, like k3s' secure token. The joining machine checks
//! the CA against the hash before it sends the secret. The cluster stores only a salted hash of the secret, so a leaked
//! database reveals no token.
//!
//! Instead of a token, the administrator can give all machines a *chosen secret* in advance: any
//! text that does not begin with `K10` (ADR 100).

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rand::Rng as _;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "K10";
/// The ID under which a machine presents a chosen secret. No token in a Secret can have this ID,
/// because an object's name cannot contain parentheses.
pub const CHOSEN_ID: &str = "(chosen)";
/// Stored tokens are Secrets of this type in this namespace, so that `kubectl` can list and revoke them.
pub const SECRET_TYPE: &str = "caravel.dev/join-token";
pub const SECRET_NAMESPACE: &str = "kube-system";
const SECRET_KEY: &str = "token.json";
/// The maximum length of a token's description, in bytes.
pub const MAX_DESCRIPTION_BYTES: usize = 256;
/// The default lifetime of a token, as in kubeadm.
pub const TTL_HOURS: u64 = 24;

/// Name of the Secret that keeps the token with this id.
pub fn secret_name(id: &str) -> String {
    format!("join-token-{id}")
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is not a join token: expected K10<64 hex digits>::<id>:<secret>, as `caravel token create` prints it, or a chosen secret that does not begin with K10"
)]
pub struct MalformedToken;

/// A token in full, as the administrator copies it to the joining machine.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the cluster CA's certificate (DER), lower-case hex. It is empty for a chosen secret, until a server has
    /// proved that it knows the secret.
    pub ca_hash: String,
    pub id: String,
    pub secret: String,
}

impl JoinToken {
    /// Parses the setting `token`, which is a full token or a chosen secret.
    pub fn from_setting(text: &str) -> Result<Self, MalformedToken> {
        let text = text.trim();
        if text.is_empty() || text.starts_with(PREFIX) {
            return text.parse();
        }
        Ok(Self {
            ca_hash: String::new(),
            id: CHOSEN_ID.to_owned(),
            secret: text.to_owned(),
        })
    }

    pub fn is_chosen(&self) -> bool {
        self.id == CHOSEN_ID
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({})", self.id)
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}::{}:{}", self.ca_hash, self.id, self.secret)
    }
}

impl FromStr for JoinToken {
    type Err = MalformedToken;
    fn from_str(text: &str) -> Result<Self, MalformedToken> {
        let (ca_hash, rest) = text
            .trim()
            .strip_prefix(PREFIX)
            .and_then(|t| t.split_once("::"))
            .ok_or(MalformedToken)?;
        let (id, secret) = rest.split_once(':').ok_or(MalformedToken)?;
        let is_sha256 = ca_hash.len() == 64 && ca_hash.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_sha256 || id.is_empty() || secret.is_empty() {
            return Err(MalformedToken);
        }
        Ok(Self {
            ca_hash: ca_hash.to_ascii_lowercase(),
            id: id.to_owned(),
            secret: secret.to_owned(),
        })
    }
}

/// The role in which a machine may join with a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    #[default]
    Node,
    Server,
    /// Either role, like k3s' server token.
    Any,
}

impl Scope {
    /// Whether a token of this scope may be used to join as `wanted`.
    pub fn covers(self, wanted: Scope) -> bool {
        self == Scope::Any || self == wanted
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Scope::Node => "node",
            Scope::Server => "server",
            Scope::Any => "any",
        })
    }
}

/// A token as the cluster stores it, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredToken {
    pub id: String,
    /// `salt` and `hash` are in hex, and `hash` is SHA-256(salt || secret). A generated secret has
    /// 128 random bits, so one round of hashing is enough. A chosen secret may be weak, so its hash
    /// is stored where the API does not serve it.
    pub salt: String,
    pub hash: String,
    /// The expiry in Unix time. `None` if the token does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    #[serde(default)]
    pub scope: Scope,
}

impl StoredToken {
    pub fn to_secret(&self) -> Result<Secret, serde_json::Error> {
        Ok(Secret {
            metadata: ObjectMeta {
                name: Some(secret_name(&self.id)),
                namespace: Some(SECRET_NAMESPACE.into()),
                ..ObjectMeta::default()
            },
            type_: Some(SECRET_TYPE.into()),
            data: Some([(SECRET_KEY.to_owned(), ByteString(serde_json::to_vec(self)?))].into()),
            ..Secret::default()
        })
    }

    /// `None` if the Secret holds no token, or if its name does not match the token's ID.
    pub fn from_secret(secret: &Secret) -> Option<Self> {
        if secret.type_.as_deref() != Some(SECRET_TYPE) {
            return None;
        }
        let bytes = secret.data.as_ref()?.get(SECRET_KEY)?;
        let token: Self = serde_json::from_slice(&bytes.0).ok()?;
        (secret.metadata.name.as_deref() == Some(&secret_name(&token.id))).then_some(token)
    }

    /// Whether `secret` is correct and the token has not expired. The comparison takes constant time.
    pub fn admits(&self, secret: &str, now: u64) -> bool {
        let hash = digest(&self.salt, secret);
        let mut differing_bits = hash.len() ^ self.hash.len();
        for (actual, expected) in hash.bytes().zip(self.hash.bytes()) {
            differing_bits |= usize::from(actual ^ expected);
        }
        differing_bits == 0 && self.expires.is_none_or(|end| now < end)
    }
}

/// Generates a token. The `JoinToken` is printed once, and only the `StoredToken` is stored.
pub fn create(
    ca_hash: &str,
    scope: Scope,
    expires: Option<u64>,
    description: &str,
) -> (JoinToken, StoredToken) {
    let token = JoinToken {
        ca_hash: ca_hash.to_owned(),
        id: random(6),
        secret: random(16),
    };
    let stored = to_stored(&token, scope, expires, description);
    (token, stored)
}

/// The stored form of a token, such as one whose secret the administrator chose (`--token`).
pub fn to_stored(
    token: &JoinToken,
    scope: Scope,
    expires: Option<u64>,
    description: &str,
) -> StoredToken {
    let salt = random(16);
    StoredToken {
        id: token.id.clone(),
        hash: digest(&salt, &token.secret),
        salt,
        expires,
        description: description.to_owned(),
        scope,
    }
}

fn digest(salt: &str, secret: &str) -> String {
    hex::encode(
        Sha256::new()
            .chain_update(salt)
            .chain_update(secret)
            .finalize(),
    )
}

fn random(bytes: usize) -> String {
    let mut buffer = vec![0; bytes];
    caravel_host::random::rng().fill_bytes(&mut buffer);
    hex::encode(buffer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_only_for_its_scope() {
        for (scope, node, server) in [
            (Scope::Node, true, false),
            (Scope::Server, false, true),
            (Scope::Any, true, true),
        ] {
            let covers = (scope.covers(Scope::Node), scope.covers(Scope::Server));
            assert_eq!(covers, (node, server), "{scope:?}");
        }
    }

    #[test]
    fn a_setting_is_a_chosen_secret_unless_it_begins_like_a_token() {
        let full = format!("K10{}::id:secret", "ab".repeat(32));
        for (text, expected) in [
            (" a b\n", Some((true, "a b"))),
            ("id:secret", Some((true, "id:secret"))),
            (full.as_str(), Some((false, "secret"))),
            ("K10ab::id:secret", None),
            ("\n", None),
        ] {
            let token = JoinToken::from_setting(text).ok();
            let found = token
                .as_ref()
                .map(|token| (token.is_chosen(), token.secret.as_str()));
            assert_eq!(found, expected, "{text}");
        }
    }

    #[test]
    fn a_token_round_trips_as_text_and_admits_only_its_secret() {
        let (token, stored) = create(&"ab".repeat(32), Scope::Node, Some(100), "for n1");
        assert_eq!(token.to_string().parse::<JoinToken>().as_ref(), Ok(&token));
        assert!(stored.admits(&token.secret, 99));
        assert!(!stored.admits(&token.secret, 100), "it has expired");
        assert!(!stored.admits("guess", 1));
        assert!(!format!("{stored:?}").contains(&token.secret));
        assert_eq!(
            StoredToken::from_secret(&stored.to_secret().unwrap()).as_ref(),
            Some(&stored)
        );
        for bad in [
            "",
            "K10::a:b",
            "K10zz::a:b",
            &format!("K10{}::a", "ab".repeat(32)),
            &format!("K10{}:::b", "ab".repeat(32)),
        ] {
            assert_eq!(
                bad.parse::<JoinToken>().map(drop),
                Err(MalformedToken),
                "{bad}"
            );
        }
    }
}
