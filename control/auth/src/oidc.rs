//! The OIDC discovery document and the key set, with which other services verify service account tokens. Both are
//! public.
//! Also the flags by which the API server trusts the tokens of another issuer.
//!
//! Follows upstream's `pkg/serviceaccount/openidmetadata.go`.

use crate::token::Tokens;
use serde_json::{Value, json};

/// `/.well-known/openid-configuration`; `jwks_uri` is under the issuer unless the cluster advertises another.
/// `None` for an issuer that OIDC does not allow.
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
    /// PEM; empty for the system's roots.
    pub ca: String,
    pub username_claim: String,
    /// Empty: the issuer and `#`, unless the claim is `email`. `-`: no prefix.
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
            let found = configuration(&tokens).map(|it| json!([it["issuer"], it["jwks_uri"]]));
            assert_eq!(found, expected.map(|uri| json!([issuer, uri])));
        }
    }
}
