//! The OIDC discovery document and the key set, with which other services verify service account
//! tokens. Both are public, and are built from `Tokens`, which issues those tokens. This file also
//! has the flags that make the API server trust the tokens of another issuer.
//!
//! Follows upstream's `pkg/serviceaccount/openidmetadata.go`.

use crate::authn::token::Tokens;
use serde_json::{Value, json};

/// The document at `/.well-known/openid-configuration`. Its `jwks_uri` is under the issuer's URL
/// unless another is configured. Returns `None` if the issuer is not a URL that OIDC allows.
pub fn configuration(tokens: &Tokens) -> Option<Value> {
    if !tokens.issuer().starts_with("https://") || tokens.issuer().contains(['?', '#']) {
        return None;
    }
    let default = format!("{}/openid/v1/jwks", tokens.issuer().trim_end_matches('/'));
    Some(json!({
        "issuer": tokens.issuer(),
        "jwks_uri": tokens.config.jwks_uri.as_ref().unwrap_or(&default),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["ES256"],
    }))
}

/// `/openid/v1/jwks` (`application/jwk-set+json`).
pub fn key_set(tokens: &Tokens) -> Value {
    let keys = tokens.public_keys().map(|key| {
        json!({ "use": "sig", "kty": "EC", "kid": key.kid, "crv": "P-256", "alg": "ES256", "x": key.x, "y": key.y })
    });
    json!({ "keys": Vec::from_iter(keys) })
}

/// The values of the `--oidc-*` flags.
#[derive(Clone, Debug, Default)]
pub struct OidcFlags {
    pub issuer_url: String,
    pub client_id: String,
    /// The issuer's CA bundle in PEM. If it is empty, the system's roots are used.
    pub ca: String,
    pub username_claim: String,
    /// The prefix of user names. `-` means no prefix. If it is empty, the prefix is the issuer
    /// followed by `#`, except that names from the claim `email` get none.
    pub username_prefix: String,
    pub groups_claim: String,
    pub groups_prefix: String,
    pub signing_algs: Vec<String>,
    pub required_claims: Vec<(String, String)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_discovery_document_follows_the_settings() {
        let mut tokens = Tokens::create("https://default").unwrap();
        for (issuer, jwks_uri, expected) in [
            ("https://a/b/", None, Some("https://a/b/openid/v1/jwks")),
            ("https://a", Some("https://keys"), Some("https://keys")),
            ("https://a?b", None, None),
            ("api", None, None),
        ] {
            tokens.config.issuers = vec![issuer.into(), "second".into()];
            tokens.config.jwks_uri = jwks_uri.map(Into::into);
            let found = configuration(&tokens)
                .map(|document| json!([document["issuer"], document["jwks_uri"]]));
            assert_eq!(found, expected.map(|uri| json!([issuer, uri])));
        }
    }
}
