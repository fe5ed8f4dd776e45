//! Creates the [`Authority`] (the CAs and signing keys) of a cluster that is migrated to Caravel.
//! The new cluster inherits the old cluster's CAs and service account token keys, so that existing
//! credentials stay valid (ADR 103).

use super::api::Api;
use super::export::Export;
use super::object::{items, text};
use super::selection::TOKEN_SECRET;
use crate::installation::{Installation, read};
use crate::report::{Report, Section};
use anyhow::Result;
use base64::Engine as _;
use caravel_auth::inherited::{Inherited, RsaKey};
use caravel_auth::{Authority, AuthorityPem};

/// `installation` and `api` are the old cluster's files and API server.
pub async fn authority(
    installation: &Installation,
    api: &Api,
    report: &mut Report,
) -> Result<Authority> {
    let [certificate, key, client_ca] = installation.ca_files().map(|path| read(&path));
    let mut inherited = Inherited {
        client_ca: client_ca?,
        ..Inherited::default()
    };
    let key_set = api.get("/openid/v1/jwks").await?;
    for key in items(&key_set, "/keys") {
        if key["kty"] == "RSA" {
            let [n, e] = ["/n", "/e"].map(|field| text(key, field).to_owned());
            inherited.token_keys.push(RsaKey { n, e });
        } else {
            let message = "These token keys are not RSA keys, so their tokens stop working. Pods get new tokens; replace those that are used elsewhere.";
            report.add(Section::Warning, text(key, "/kid"), message);
        }
    }
    // The old server CA cross-signs the new CA, so that existing clients trust the new cluster.
    Ok(Authority::create_successor(
        &certificate?,
        &key?,
        inherited,
    )?)
}

/// Keeps the long-lived service account tokens in the exported Secrets valid.
pub fn add_secret_tokens(authority: &mut AuthorityPem, export: &Export) {
    let Some(inherited) = &mut authority.inherited else {
        return;
    };
    for secret in export
        .all("secrets")
        .filter(|secret| secret.text("/type") == TOKEN_SECRET)
    {
        if let Ok(token) =
            base64::engine::general_purpose::STANDARD.decode(secret.text("/data/token"))
        {
            inherited.add_secret_token(&token, secret.uid());
        }
    }
}
