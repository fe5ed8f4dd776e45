//! Service-account tokens: ES256 JWTs that are bound to a service account, and usually also to a
//! pod.
//!
//! A valid signature is not enough: [`crate::authn`] also checks that the account and the bound object still
//! exist with the same uid. Claims are upstream's (`pkg/serviceaccount/claims.go`), so any OIDC client can read them.

mod es256;
mod inherited;
mod keys;
mod verified;

use crate::authn::inherited::Inherited;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
pub use keys::{KEY_ID, KeyRotation, PublicKey, key_id_of};
use serde::{Deserialize, Serialize};
use verified::ClaimsCache;

/// The limits of `expirationSeconds`, as upstream's: at least 10 minutes and at most 2^32 seconds.
pub const MIN_TTL: u64 = 600;
pub const MAX_TTL: u64 = 1 << 32;
/// The lifetime that every pod's default token volume requests. As in upstream, such a token is
/// really valid for [`EXTENDED_TTL`], because some clients never reload their token.
pub const POD_VOLUME_TTL: u64 = 3607;
pub const EXTENDED_TTL: u64 = 365 * 24 * 3600;

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("cannot use the signing key: {0}")]
    Key(String),
    #[error("cannot sign: {0}")]
    Sign(#[source] jsonwebtoken::errors::Error),
    #[error("invalid bearer token: {0}")]
    Invalid(#[source] jsonwebtoken::errors::Error),
    #[error("service account token has expired")]
    Expired,
    #[error("token is not valid yet")]
    NotYet,
}

/// The object that a token is bound to. Deleting the object invalidates the token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bound {
    /// `node` is the name and UID of the pod's node, if it is scheduled.
    Pod {
        name: String,
        uid: String,
        node: Option<(String, String)>,
    },
    Secret {
        name: String,
        uid: String,
    },
    Node {
        name: String,
        uid: String,
    },
}

/// The parameters of a token to issue.
#[derive(Clone, Debug)]
pub struct TokenSpec {
    pub namespace: String,
    pub service_account: String,
    pub uid: String,
    /// The token's audiences. If this is empty, the token is for the API server itself.
    pub audiences: Vec<String>,
    /// The lifetime in seconds. The caller has checked it against [`MIN_TTL`] and [`MAX_TTL`].
    pub ttl: u64,
    pub bound: Option<Bound>,
}

#[derive(Clone, Debug)]
pub struct IssuedToken {
    pub token: String,
    /// `status.expirationTimestamp` in Unix time. It may be earlier than the token's `exp`, so that
    /// clients renew it early.
    pub expires: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    pub name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The private claim `kubernetes.io`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateClaims {
    pub namespace: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    pub serviceaccount: ObjectRef,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<u64>,
}

/// A token's content. Times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    pub aud: Vec<String>,
    pub exp: u64,
    pub iat: u64,
    pub iss: String,
    #[serde(default)]
    pub jti: String,
    #[serde(rename = "kubernetes.io")]
    pub kubernetes: PrivateClaims,
    /// Distinguishes the token's node from a revoked machine of the same name. See
    /// [`crate::authn::revocation`].
    #[serde(
        rename = "caravel.io/machine-uid",
        default,
        skip_serializing_if = "String::is_empty"
    )]
    pub machine_uid: String,
    #[serde(default)]
    pub nbf: u64,
    pub sub: String,
}

/// The values of `--service-account-issuer` and `--service-account-jwks-uri`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IssuerConfig {
    /// The first entry is the issuer of new tokens. All entries together are the default audiences.
    /// If the list is empty, the default issuer is used.
    pub issuers: Vec<String>,
    pub jwks_uri: Option<String>,
}

/// Signs and checks tokens.
pub struct Tokens {
    key_pem: String,
    pub(crate) default_issuer: String,
    pub(crate) config: IssuerConfig,
    public: PublicKey,
    pub(crate) rotation: Option<KeyRotation>,
    /// The public keys of the k3s or kubeadm cluster that this cluster was migrated from. The
    /// tokens that they signed are still accepted.
    pub(crate) inherited: Option<Inherited>,
    encoding: EncodingKey,
    decoding: DecodingKey,
    /// Caches the claims of tokens whose signature has been verified.
    verified: ClaimsCache<Claims>,
}

impl std::fmt::Debug for Tokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tokens")
            .field("issuer", &self.issuer())
            .field("key_id", &self.public.kid)
            .finish_non_exhaustive()
    }
}

impl Tokens {
    pub fn create(issuer: &str) -> Result<Self, TokenError> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(|e| TokenError::Key(e.to_string()))?;
        Self::load(&key.serialize_pem(), issuer)
    }

    pub fn load(key_pem: &str, issuer: &str) -> Result<Self, TokenError> {
        let key = rcgen::KeyPair::from_pem(key_pem).map_err(|e| TokenError::Key(e.to_string()))?;
        let public = PublicKey::new(key.public_key_raw())?;
        es256::install();
        Ok(Self {
            key_pem: key_pem.to_owned(),
            default_issuer: issuer.to_owned(),
            config: IssuerConfig::default(),
            encoding: EncodingKey::from_ec_der(key.serialized_der()),
            decoding: public.decoding()?,
            public,
            rotation: None,
            inherited: None,
            verified: ClaimsCache::new(),
        })
    }

    pub(crate) fn key_pem(&self) -> &str {
        &self.key_pem
    }

    pub fn issuer(&self) -> &str {
        self.config.issuers.first().unwrap_or(&self.default_issuer)
    }

    /// The audiences of a token that is requested without any.
    pub fn default_audiences(&self) -> &[String] {
        match self.config.issuers.as_slice() {
            [] => std::slice::from_ref(&self.default_issuer),
            issuers => issuers,
        }
    }

    /// The audiences that stand for the API server in a verified token. They include the token's own issuer, so that
    /// the token stays valid when the issuer setting changes.
    pub(crate) fn api_audiences(&self, claims: &Claims) -> Vec<String> {
        let mut audiences = self.config.issuers.clone();
        for issuer in [&self.default_issuer, &claims.iss] {
            if !audiences.contains(issuer) {
                audiences.push(issuer.clone());
            }
        }
        audiences
    }

    pub fn key_id(&self) -> &str {
        &self.public.kid
    }

    /// The ID of the signing key, if the key has ever been rotated.
    pub fn rotated_key_id(&self) -> Option<&str> {
        self.rotation.as_ref().map(|_| self.key_id())
    }

    /// The keys that verify tokens, starting with the current signing key.
    pub fn public_keys(&self) -> impl Iterator<Item = &PublicKey> {
        std::iter::once(&self.public).chain(self.previous())
    }

    fn previous(&self) -> Option<&PublicKey> {
        self.rotation.as_ref()?.previous.as_ref()
    }

    /// Returns a `Tokens` with a new signing key. It still accepts tokens that `self` has signed.
    pub(crate) fn successor(&self, started: i64) -> Result<Self, TokenError> {
        let previous = Some(self.public.clone());
        Ok(Self {
            rotation: Some(KeyRotation { started, previous }),
            ..Self::create(&self.default_issuer)?
        })
    }

    /// Signs a token. `now` is seconds since 1970.
    pub fn issue(&self, spec: &TokenSpec, now: u64) -> Result<IssuedToken, TokenError> {
        self.issue_for_machine(spec, String::new(), now)
    }

    /// Signs a token that carries the machine UID of the node that it is bound to.
    pub fn issue_for_machine(
        &self,
        spec: &TokenSpec,
        machine_uid: String,
        now: u64,
    ) -> Result<IssuedToken, TokenError> {
        let mut kubernetes = PrivateClaims {
            namespace: spec.namespace.clone(),
            node: None,
            pod: None,
            secret: None,
            serviceaccount: ObjectRef {
                name: spec.service_account.clone(),
                uid: spec.uid.clone(),
            },
            warnafter: None,
        };
        let object = |name: &str, uid: &str| {
            Some(ObjectRef {
                name: name.to_owned(),
                uid: uid.to_owned(),
            })
        };
        match &spec.bound {
            None => {}
            Some(Bound::Pod { name, uid, node }) => {
                kubernetes.pod = object(name, uid);
                kubernetes.node = node.as_ref().and_then(|(name, uid)| object(name, uid));
            }
            Some(Bound::Secret { name, uid }) => kubernetes.secret = object(name, uid),
            Some(Bound::Node { name, uid }) => kubernetes.node = object(name, uid),
        }
        // As with upstream's --service-account-extend-token-expiration, the token of the default pod volume stays valid
        // after its reported expiry, which becomes `warnafter`.
        let extended = spec.ttl == POD_VOLUME_TTL
            && spec.audiences.is_empty()
            && matches!(spec.bound, Some(Bound::Pod { .. }));
        let expires = now + spec.ttl;
        if extended {
            kubernetes.warnafter = Some(expires);
        }
        let claims = Claims {
            aud: if spec.audiences.is_empty() {
                self.default_audiences().to_vec()
            } else {
                spec.audiences.clone()
            },
            exp: now + if extended { EXTENDED_TTL } else { spec.ttl },
            iat: now,
            iss: self.issuer().to_owned(),
            jti: random_uuid(),
            kubernetes,
            machine_uid,
            nbf: now,
            sub: crate::user::service_account_name(&spec.namespace, &spec.service_account),
        };
        let header = Header {
            typ: None,
            kid: Some(self.public.kid.clone()),
            ..Header::new(Algorithm::ES256)
        };
        let token =
            jsonwebtoken::encode(&header, &claims, &self.encoding).map_err(TokenError::Sign)?;
        Ok(IssuedToken { token, expires })
    }

    /// Checks the signature and the times, but neither the audience nor the bound objects.
    ///
    /// The issuer is not checked either. Only this cluster has the key, so a validly signed token
    /// always names a current or former issuer of this cluster.
    pub fn verify(&self, token: &str, now: u64) -> Result<Claims, TokenError> {
        // During a key rotation, the token's header may name the previous key.
        let is_named = |key: &&PublicKey| key_id_of(token.as_bytes()).as_ref() == Some(&key.kid);
        let previous = self.previous().filter(is_named);
        let key_id = &previous.unwrap_or(&self.public).kid;
        // The signature is verified only if the token is not in the cache.
        let claims = self
            .verified
            .get(key_id, token, || self.verify_signature(token, previous))?;
        if now >= claims.exp {
            return Err(TokenError::Expired);
        }
        // Like upstream, allow this server's clock to be up to a minute behind the signer's.
        if claims.nbf > now + 60 {
            return Err(TokenError::NotYet);
        }
        Ok(claims)
    }

    /// Tries the keys of the cluster that this one was migrated from, if any. Then tries
    /// `previous`, or the current key if `previous` is `None`.
    fn verify_signature(
        &self,
        token: &str,
        previous: Option<&PublicKey>,
    ) -> Result<Claims, TokenError> {
        if let Some(keys) = &self.inherited
            && let Some(claims) = inherited::claims(keys, token, self.default_audiences())
        {
            return Ok(claims);
        }
        // Do not check the expiry here, because the result is cached. `verify` checks it.
        let mut rules = Validation::new(Algorithm::ES256);
        rules.validate_exp = false;
        rules.validate_aud = false;
        rules.set_required_spec_claims(&["exp", "iss", "sub"]);
        let previous_key = previous.map(PublicKey::decoding).transpose()?;
        let key = previous_key.as_ref().unwrap_or(&self.decoding);
        let decoded = jsonwebtoken::decode::<Claims>(token, key, &rules);
        decoded
            .map(|token| token.claims)
            .map_err(TokenError::Invalid)
    }
}

fn random_uuid() -> String {
    let mut b: [u8; 16] = caravel_host::random::value();
    // Set the version and variant bits of a random UUID (version 4).
    b[6] = (b[6] & 0x0f) | 0x40;
    b[8] = (b[8] & 0x3f) | 0x80;
    let h = hex::encode(b);
    format!(
        "{}-{}-{}-{}-{}",
        &h[..8],
        &h[8..12],
        &h[12..16],
        &h[16..20],
        &h[20..]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(ttl: u64) -> TokenSpec {
        let bound = Some(Bound::Pod {
            name: "p".into(),
            uid: "pu".into(),
            node: Some(("n".into(), "nu".into())),
        });
        TokenSpec {
            namespace: "ns".into(),
            service_account: "sa".into(),
            uid: "su".into(),
            audiences: vec![],
            ttl,
            bound,
        }
    }

    #[test]
    fn a_token_carries_its_claims_and_expires() {
        let tokens = Tokens::create("https://issuer").unwrap();
        let issued = tokens.issue(&spec(700), 1000).unwrap();
        let claims = tokens.verify(&issued.token, 1699).unwrap();
        assert_eq!(claims.sub, "system:serviceaccount:ns:sa");
        assert_eq!(claims.aud, ["https://issuer"]);
        assert_eq!(claims.kubernetes.pod.unwrap().uid, "pu");
        assert_eq!(issued.expires, 1700);
        assert!(matches!(
            tokens.verify(&issued.token, 1700),
            Err(TokenError::Expired)
        ));
        assert!(matches!(
            tokens.verify(&issued.token, 900),
            Err(TokenError::NotYet)
        ));
        let other = Tokens::create("https://issuer").unwrap();
        assert!(matches!(
            other.verify(&issued.token, 1001),
            Err(TokenError::Invalid(_))
        ));
        let reloaded = Tokens::load(tokens.key_pem(), "https://issuer").unwrap();
        assert!(reloaded.verify(&issued.token, 1001).is_ok());
        assert_eq!(reloaded.key_id(), tokens.key_id());
    }

    #[test]
    fn only_the_signing_key_and_the_previous_one_verify() {
        let first = Tokens::create("https://issuer").unwrap();
        let second = first.successor(0).unwrap();
        let third = second.successor(0).unwrap();
        let tokens = [&first, &second, &third].map(|key| key.issue(&spec(700), 0).unwrap().token);
        let accepted = |key: &Tokens| tokens.each_ref().map(|token| key.verify(token, 1).is_ok());
        assert_eq!(accepted(&second), [true, true, false]);
        assert_eq!(accepted(&third), [false, true, true]);
    }

    #[test]
    fn the_default_pod_token_is_valid_past_its_reported_expiry() {
        let tokens = Tokens::create("https://issuer").unwrap();
        let issued = tokens.issue(&spec(POD_VOLUME_TTL), 1000).unwrap();
        assert_eq!(issued.expires, 4607);
        let claims = tokens.verify(&issued.token, 5000).unwrap();
        assert_eq!(claims.kubernetes.warnafter, Some(4607));
    }
}
