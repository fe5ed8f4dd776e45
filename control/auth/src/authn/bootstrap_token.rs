//! Bootstrap tokens, with which `kubeadm join` verifies the cluster and a kubelet requests its first certificate (ADR 107).
//!
//! A token is `ID.SECRET`, and is stored in the Secret `kube-system/bootstrap-token-ID`. Follows upstream's
//! `plugin/pkg/auth/authenticator/token/bootstrap` and `cluster-bootstrap`.

use crate::user::{AUTHENTICATED, UserInfo};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use caravel_api::storage::annotation;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use rand::RngExt as _;
use ring::hmac;
use sha2::{Digest as _, Sha256};

pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
pub const SECRET_PREFIX: &str = "bootstrap-token-";
pub const USER_PREFIX: &str = "system:bootstrap:";
/// The group to which kubeadm's roles are bound.
pub const KUBEADM_GROUP: &str = "system:bootstrappers:kubeadm:default-node-token";
/// The annotation without which a token is not valid. Admission sets it to `true` on a new token.
/// Earlier releases accepted token Secrets but never honoured them. Those Secrets lack the
/// annotation, so an upgrade does not make them valid.
pub const ENABLED: &str = "caravel.io/bootstrap-token-enabled";
/// The namespace and the name of the ConfigMap that tokens sign.
pub const CLUSTER_INFO: (&str, &str) = ("kube-public", "cluster-info");
/// The key of the signed kubeconfig in that ConfigMap.
pub const KUBECONFIG_KEY: &str = "kubeconfig";
/// The key of a token's signature in that ConfigMap is this prefix, followed by the token's ID.
pub const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

const GROUP: &str = "system:bootstrappers";
const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;

/// A stored token. It has no `Debug`, because it holds the secret.
pub struct BootstrapToken {
    pub id: String,
    secret: String,
    /// When the token expires. If the stored time cannot be parsed, the token counts as expired.
    pub expires: Option<Timestamp>,
    pub description: String,
    pub is_enabled: bool,
    authenticates: bool,
    signs: bool,
    extra_groups: Vec<String>,
}

pub fn secret_name(id: &str) -> String {
    format!("{SECRET_PREFIX}{id}")
}

/// Splits a bearer token into its ID and its secret, if it has the form of a bootstrap token.
pub fn parse(token: &str) -> Option<(&str, &str)> {
    let is_word = |word: &str, length| {
        word.len() == length && word.bytes().all(|byte| ALPHABET.contains(&byte))
    };
    let (id, secret) = token.split_once('.')?;
    (is_word(id, ID_LENGTH) && is_word(secret, SECRET_LENGTH)).then_some((id, secret))
}

/// Generates a token as `kubeadm token create` does. Returns its text, and the Secret to store.
pub fn create(expires: Option<Timestamp>, description: &str) -> (String, Secret) {
    let word = |length: usize| -> String {
        let letter = |_| ALPHABET[caravel_host::random::rng().random_range(0..ALPHABET.len())];
        (0..length).map(letter).map(char::from).collect()
    };
    let (id, secret) = (word(ID_LENGTH), word(SECRET_LENGTH));
    let expires = expires.map(caravel_api::time::rfc3339).unwrap_or_default();
    let fields = [
        ("token-id", id.as_str()),
        ("token-secret", secret.as_str()),
        ("expiration", expires.as_str()),
        ("description", description),
        ("usage-bootstrap-authentication", "true"),
        ("usage-bootstrap-signing", "true"),
        ("auth-extra-groups", KUBEADM_GROUP),
    ];
    let data = fields
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(key, value)| (key.to_owned(), ByteString(value.as_bytes().to_vec())));
    let stored = Secret {
        metadata: ObjectMeta {
            name: Some(secret_name(&id)),
            namespace: Some(crate::authn::join::SECRET_NAMESPACE.to_owned()),
            ..ObjectMeta::default()
        },
        type_: Some(SECRET_TYPE.to_owned()),
        data: Some(data.collect()),
        ..Secret::default()
    };
    (format!("{id}.{secret}"), stored)
}

/// The text that tokens sign: a kubeconfig with the API's address and the CA, and without a user.
pub fn discovery_kubeconfig(address: &str, ca_pem: &str) -> String {
    let ca = STANDARD.encode(ca_pem);
    format!(
        "apiVersion: v1\nkind: Config\nclusters:\n- name: \"\"\n  cluster:\n    server: https://{address}\n    certificate-authority-data: {ca}\n"
    )
}

/// The value of kubeadm's `--discovery-token-ca-cert-hash` for the first certificate of a PEM text.
pub fn ca_pin(ca_pem: &str) -> Option<String> {
    let der = crate::certificate::parse_pem(ca_pem).into_iter().next()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let hash = hex::encode(Sha256::digest(certificate.public_key().raw));
    Some(format!("sha256:{hash}"))
}

impl BootstrapToken {
    /// `None` if the Secret holds no token, or if its name does not match the token's ID.
    pub fn from_secret(stored: &Secret) -> Option<Self> {
        let field = |key: &str| {
            let value = stored.data.as_ref().and_then(|data| data.get(key));
            let text = value.map(|value| String::from_utf8_lossy(&value.0).into_owned());
            text.unwrap_or_default()
        };
        let (id, secret) = (field("token-id"), field("token-secret"));
        let is_token = stored.type_.as_deref() == Some(SECRET_TYPE)
            && stored.metadata.name == Some(secret_name(&id))
            && parse(&format!("{id}.{secret}")).is_some();
        let expires = Some(field("expiration")).filter(|text| !text.is_empty());
        let groups = field("auth-extra-groups");
        is_token.then(|| Self {
            id,
            secret,
            expires: expires.map(|text| text.parse().unwrap_or(Timestamp::UNIX_EPOCH)),
            description: field("description"),
            is_enabled: annotation(&stored.metadata, ENABLED) == Some("true")
                && stored.metadata.deletion_timestamp.is_none(),
            authenticates: field("usage-bootstrap-authentication") == "true",
            signs: field("usage-bootstrap-signing") == "true",
            extra_groups: groups.split_terminator(',').map(str::to_owned).collect(),
        })
    }

    fn is_valid(&self, now: Timestamp) -> bool {
        self.is_enabled && self.expires.is_none_or(|at| now < at)
    }

    /// Compares digests, so that the time of the comparison reveals nothing about the secret.
    pub fn has_secret(&self, secret: &str) -> bool {
        Sha256::digest(secret) == Sha256::digest(&self.secret)
    }

    /// The user that the token authenticates. `None` if it is not valid for authentication, or if
    /// one of its extra groups is not under `system:bootstrappers:`.
    pub fn user(&self, now: Timestamp) -> Option<UserInfo> {
        let is_allowed = |group: &String| {
            let Some(suffix) = group.strip_prefix("system:bootstrappers:") else {
                return false;
            };
            let is_alphanumeric = |byte: u8| ALPHABET.contains(&byte);
            suffix.len() <= 256
                && suffix.bytes().next_back().is_some_and(is_alphanumeric)
                && suffix
                    .bytes()
                    .all(|byte| is_alphanumeric(byte) || b":-".contains(&byte))
        };
        if !(self.is_valid(now) && self.authenticates && self.extra_groups.iter().all(is_allowed)) {
            return None;
        }
        let mut user = UserInfo::new(format!("{USER_PREFIX}{}", self.id), &[GROUP]);
        user.groups.extend(self.extra_groups.iter().cloned());
        user.groups.sort();
        user.groups.dedup();
        user.groups.push(AUTHENTICATED.to_owned());
        Some(user)
    }

    /// The detached JWS of `content`, if the token is valid for signing. kubeadm computes the JWS
    /// too and compares the two texts, so the header must be byte for byte the same as kubeadm's.
    pub fn signature(&self, content: &str, now: Timestamp) -> Option<String> {
        if !(self.is_valid(now) && self.signs) {
            return None;
        }
        let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{}"}}"#, self.id));
        let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.as_bytes());
        let signature = URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes()));
        Some(format!("{header}..{signature}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wellformed_and_current_token_authenticates_or_signs() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        for (key, value, authenticates, signs) in [
            // Each case sets one field of the Secret to a value.
            ("description", "", true, true),
            ("expiration", "2026-01-01T00:00:01Z", true, true),
            ("expiration", "2026-01-01T01:00:00+01:00", false, false),
            ("expiration", "tomorrow", false, false),
            ("token-id", "other1", false, false),
            ("token-secret", "", false, false),
            ("usage-bootstrap-authentication", "yes", false, true),
            ("usage-bootstrap-signing", "", true, false),
            ("auth-extra-groups", "system:bootstrappers:a:b", true, true),
            ("auth-extra-groups", "system:bootstrappers:", false, true),
            (
                "auth-extra-groups",
                "system:bootstrappers:a,system:masters",
                false,
                true,
            ),
        ] {
            let (_, mut secret) = create(None, "");
            let data = secret.data.get_or_insert_default();
            data.insert(key.to_owned(), ByteString(value.as_bytes().to_vec()));
            let abilities = |secret: &Secret| {
                BootstrapToken::from_secret(secret).map_or((false, false), |token| {
                    (
                        token.user(now).is_some(),
                        token.signature("", now).is_some(),
                    )
                })
            };
            assert_eq!(abilities(&secret), (false, false), "before it is enabled");
            secret.metadata.annotations = Some([(ENABLED.to_owned(), "true".to_owned())].into());
            assert_eq!(abilities(&secret), (authenticates, signs), "{key} {value}");
        }
    }
}
