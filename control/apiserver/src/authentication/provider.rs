//! One configured OIDC provider (an `Issuer` in the configuration), with its cached discovery
//! document and keys. A background loop in `refresh` fills the cache. A request never fetches keys
//! itself.
//!
//! A request waits for that loop only if no cached key verifies its token and the provider was
//! reachable at the last attempt.

use super::config::Issuer;
use super::jwks::KeySet;
use super::jwt::Token;
use super::mapping::Mapping;
use caravel_api::field::abbreviated;
use caravel_auth::UserInfo;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

/// How long a request waits for new keys, and how many requests may wait at once.
const KEY_REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_WAITING: usize = 256;

/// The members of `/.well-known/openid-configuration` that are used.
#[derive(Debug, Deserialize)]
pub(crate) struct Discovery {
    pub issuer: String,
    pub jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub scopes_supported: Option<Vec<String>>,
    pub token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

/// The results of fetching from the provider. A failed attempt keeps the previous document and
/// keys.
#[derive(Clone, Default)]
pub(crate) struct Cache {
    pub discovery: Option<Arc<Discovery>>,
    pub keys: Option<Arc<KeySet>>,
    /// When the last finished attempt began.
    pub attempt: Option<Instant>,
    /// The error of that attempt, if it failed.
    pub error: Option<String>,
}

pub(crate) struct Provider {
    pub issuer: Issuer,
    /// Maps a token's claims to a user.
    mapping: Mapping,
    pub cache: watch::Sender<Cache>,
    /// Notifies the refresh loop to fetch the keys again.
    pub refresh_requested: Notify,
    waiting: Semaphore,
}

impl Provider {
    pub(crate) fn new(issuer: Issuer, mapping: Mapping, cache: Cache) -> Self {
        Self {
            issuer,
            mapping,
            cache: watch::Sender::new(cache),
            refresh_requested: Notify::new(),
            waiting: Semaphore::new(MAX_WAITING),
        }
    }

    pub(crate) async fn authenticate(
        &self,
        token: &Token<'_>,
        algorithms: &[&str],
    ) -> Result<UserInfo, String> {
        let now = caravel_api::time::now().as_second();
        // `check` validates the algorithm, the audience and the times. `verify` checks the
        // signature.
        token
            .check(algorithms, &self.issuer.audiences, now)
            .map_err(|why| format!("verify token: {why}"))?;
        self.verify(token).await?;
        self.mapping.user(&token.claims)
    }

    async fn verify(&self, token: &Token<'_>) -> Result<(), String> {
        let verifies = |cache: &Cache| cache.keys.as_ref().is_some_and(|keys| keys.verifies(token));
        let arrived = Instant::now();
        let mut cache = self.cache.borrow().clone();
        if verifies(&cache) {
            return Ok(());
        }
        if cache.error.is_none()
            && let Ok(_waiting) = self.waiting.try_acquire()
        {
            self.refresh_requested.notify_one();
            let mut changes = self.cache.subscribe();
            // Wait for an attempt that began after this request arrived: an earlier attempt may
            // have missed a new key.
            let fetched =
                changes.wait_for(|cache| cache.attempt >= Some(arrived) || cache.error.is_some());
            let _ = tokio::time::timeout(KEY_REFRESH_TIMEOUT, fetched).await;
            cache = self.cache.borrow().clone();
            if verifies(&cache) {
                return Ok(());
            }
        }
        let cause = cache.error.map(|why| format!(": {why}"));
        let cause = cause.unwrap_or_default();
        Err(match cache.keys {
            None => format!("authenticator not initialized{cause}"),
            Some(_) => format!(
                "verify token: failed to verify id token signature with key ID {:?}{cause}",
                abbreviated(&token.header.kid)
            ),
        })
    }
}
