//! Holds the configured OIDC providers, and selects one by a token's `iss` claim.

use super::config::Configuration;
use super::jwt::Token;
use super::provider::Provider;
use super::settings::{self, AuthenticationSettings};
use super::validation;
use caravel_api::field::abbreviated;
use caravel_auth::UserInfo;
use caravel_auth::authority::DEFAULT_ISSUER;
use parking_lot::RwLock;
use std::sync::Arc;

/// The OIDC providers in use. A reload of the configuration file replaces them.
pub(crate) struct OidcAuthenticator {
    pub settings: AuthenticationSettings,
    /// The issuers of service account tokens.
    service_account_issuers: Vec<String>,
    providers: RwLock<Vec<Arc<Provider>>>,
}

impl OidcAuthenticator {
    pub(crate) fn new(
        settings: AuthenticationSettings,
        issuers: &[String],
    ) -> Result<Self, String> {
        let mut service_account_issuers = issuers.to_vec();
        service_account_issuers.push(DEFAULT_ISSUER.to_owned());
        service_account_issuers.dedup();
        let this = Self {
            settings,
            service_account_issuers,
            providers: RwLock::default(),
        };
        this.apply(&this.settings.config)?;
        Ok(this)
    }

    pub(crate) fn providers(&self) -> Vec<Arc<Provider>> {
        self.providers.read().clone()
    }

    pub(crate) fn provider(&self, issuer: &str) -> Option<Arc<Provider>> {
        let providers = self.providers.read();
        providers
            .iter()
            .find(|provider| provider.issuer.url == issuer)
            .cloned()
    }

    /// Whether anonymous requests may use this path. `/readyz` is always allowed, because nodes
    /// probe it without credentials to choose a server.
    pub(crate) fn allows_anonymous(&self, path: &str) -> bool {
        let anonymous = self.settings.config.anonymous.as_ref();
        path == "/readyz" || anonymous.is_none_or(|anonymous| anonymous.allows(path))
    }

    /// Applies a changed configuration file. After an error, the previous configuration stays in
    /// use.
    pub(crate) fn reload(&self, bytes: &[u8]) -> Result<(), String> {
        let config = settings::parse(bytes)?;
        if config.anonymous != self.settings.config.anonymous {
            return Err("anonymous: Forbidden: changed from initial configuration file".into());
        }
        self.apply(&config)
    }

    /// Replaces the providers. An issuer keeps its cached keys, so that its users can still
    /// authenticate if the file is reloaded while the issuer is down.
    fn apply(&self, config: &Configuration) -> Result<(), String> {
        // Validate the configuration, and compile each provider's mapping from claims to a user.
        let mappings = validation::compile(config, &self.service_account_issuers)?;
        let providers = config.jwt.iter().zip(mappings).map(|(jwt, mapping)| {
            let old = self.provider(&jwt.issuer.url);
            let cache = old.map(|old| old.cache.borrow().clone());
            Provider::new(jwt.issuer.clone(), mapping, cache.unwrap_or_default())
        });
        let providers = providers.map(Arc::new).collect();
        *self.providers.write() = providers;
        Ok(())
    }

    /// Returns the user of an ID token. Returns `None` if no provider is configured, if the token
    /// is not a JWT, or if it is a service account token.
    pub(crate) async fn authenticate(&self, token: &str) -> Option<Result<UserInfo, String>> {
        if self.providers.read().is_empty() {
            return None;
        }
        let token = Token::parse(token)?;
        let is_service_account = self
            .service_account_issuers
            .iter()
            .any(|issuer| issuer == token.issuer());
        if is_service_account {
            return None;
        }
        let algorithms = &self.settings.algorithms;
        let user = match self.provider(token.issuer()) {
            Some(provider) => provider.authenticate(&token, algorithms).await,
            None => Err(format!(
                "issuer {:?} is not configured",
                abbreviated(token.issuer())
            )),
        };
        Some(user.map_err(|why| format!("oidc: {why}")))
    }

    /// Like [`Self::authenticate`], but also returns the audiences for a TokenReview's status. An
    /// ID token is valid only for the API server's own audiences, which are the service account
    /// `issuers` and the default issuer.
    pub(crate) async fn review(
        &self,
        token: &str,
        audiences: &[String],
        issuers: &[String],
    ) -> Option<Result<(UserInfo, Vec<String>), String>> {
        let user = self.authenticate(token).await?;
        Some(user.and_then(|user| Ok((user, valid_audiences(audiences, issuers)?))))
    }
}

/// Returns those of the requested audiences that identify the API server: the service account
/// issuers, and the default issuer. If no audience is requested, returns `issuers`.
fn valid_audiences(requested: &[String], issuers: &[String]) -> Result<Vec<String>, String> {
    if requested.is_empty() {
        return Ok(issuers.to_vec());
    }
    let mut valid = requested.to_vec();
    valid.retain(|audience| audience.as_str() == DEFAULT_ISSUER || issuers.contains(audience));
    if valid.is_empty() {
        return Err(format!(
            "oidc: an ID token is valid only for the audience {:?}",
            issuers.join(",")
        ));
    }
    Ok(valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reload_refuses_the_issuers_of_service_account_tokens() {
        let issuers = ["https://a", "https://b"].map(str::to_owned);
        let authentication =
            OidcAuthenticator::new(AuthenticationSettings::default(), &issuers).unwrap();
        for url in ["https://b", DEFAULT_ISSUER] {
            let file = format!(
                "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\njwt: [{{issuer: {{url: '{url}'}}}}]"
            );
            let error = authentication.reload(file.as_bytes()).unwrap_err();
            assert!(error.contains("disallowed issuers"), "{error}");
        }
    }

    #[test]
    fn an_id_token_is_valid_for_every_audience_of_the_api() {
        let list = |text: &str| Vec::from_iter(text.split_whitespace().map(str::to_owned));
        for (requested, expected) in [
            ("", Some("a b")),
            ("b c", Some("b")),
            (DEFAULT_ISSUER, Some(DEFAULT_ISSUER)),
            ("c", None),
        ] {
            assert_eq!(
                valid_audiences(&list(requested), &list("a b")).ok(),
                expected.map(list)
            );
        }
    }
}
