//! The background loops of OIDC authentication. One loop for each provider keeps its signing keys
//! current, and another loop reloads the configuration file.
//!
//! Only these loops fetch keys. However many tokens arrive, each provider therefore gets only one
//! request at a time.

use super::https;
use super::jwks::KeySet;
use super::provider::{Discovery, Provider};
use super::settings::{self, ConfigFile};
use crate::authentication::issuers::OidcAuthenticator;
use crate::outbound::Outbound;
use caravel_api::field::abbreviated;
use caravel_exporter::warnings::Warning;
use caravel_host::Backoff;
use futures::future::{self, Either};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The shortest time between two fetches of the keys.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// The longest time between two fetches. It bounds how long a key keeps working after the provider
/// has withdrawn it.
const MAX_INTERVAL: Duration = Duration::from_secs(300);
/// The longest pause after a failure, as upstream.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
const FILE_POLL: Duration = Duration::from_secs(2);

/// Refreshes the providers' keys and watches the configuration file, until the future is dropped.
pub(crate) async fn run(authentication: &OidcAuthenticator, outbound: &Outbound) {
    let mut file = authentication.settings.file.clone();
    loop {
        let providers = authentication.providers();
        let refreshing = future::join_all(
            providers
                .iter()
                .map(|provider| keep_keys_current(outbound, provider)),
        );
        let Some(file) = &mut file else {
            refreshing.await;
            return;
        };
        if let Err(error) = caravel_host::blocking(|| file.save_copy()) {
            tracing::warn!(%error, "no copy of the valid authentication config is kept");
        }
        let reloading = pin!(reload(authentication, file));
        let first_finished = future::select(refreshing, reloading).await;
        // `refreshing` finishes first only if there are no providers. Keep watching the file then.
        if let Either::Left((_, still_reloading)) = first_finished {
            still_reloading.await;
        }
        // The file was reloaded, so start over with the new providers.
    }
}

/// Polls the configuration file, and returns once a change has been applied.
async fn reload(authentication: &OidcAuthenticator, file: &mut ConfigFile) {
    // Whether the previous poll failed to read the file.
    let mut unreadable = false;
    // The server shows a `Warning` to administrators until the `Warning` is dropped.
    let mut warning = None;
    loop {
        sleep(FILE_POLL).await;
        // While this guard exists, the supervisor checks that the loop does not stall.
        let _busy = caravel_supervisor::busy();
        let applied = match settings::read(&file.path).await {
            // The previous poll has already reported that the file cannot be read.
            Err(_) if unreadable => continue,
            Err(error) => {
                unreadable = true;
                Err(error)
            }
            Ok(bytes) => {
                // After a read error, even unchanged content is loaded again, which clears the
                // warning.
                let was_unreadable = unreadable;
                unreadable = false;
                if !was_unreadable && bytes == file.bytes {
                    continue;
                }
                file.bytes = bytes;
                authentication.reload(&file.bytes)
            }
        };
        let path = file.path.display();
        match applied {
            Ok(()) => {
                tracing::info!(%path, "reloaded authentication config");
                return;
            }
            Err(error) => {
                tracing::error!(%error, %path, "failed to reload authentication config; keeping the previous one");
                let message = format!("the authentication config {path} is not in use: {error}");
                warning.replace(Warning::problem(
                    message,
                    "correct the file. Until then, its last valid version applies",
                ));
            }
        }
    }
}

/// Fetches a provider's keys again and again, and stores each result in the provider's cache.
///
/// - After a success, the next fetch comes in 5 minutes. A token that no cached key verifies
///   requests an earlier fetch, which comes after 2 s at the soonest.
/// - After a failure, the next fetch comes after a back-off, and administrators see a warning.
///
/// The discovery document, which gives the keys' URL, is fetched too if it is 5 minutes old or the
/// last attempt failed.
async fn keep_keys_current(outbound: &Outbound, provider: &Provider) {
    let issuer = &provider.issuer.url;
    let mut backoff = Backoff::new(MIN_INTERVAL, MAX_BACKOFF);
    let mut last_discovery = None::<Instant>;
    let mut warning = None;
    loop {
        let began = Instant::now();
        let is_discovery_due = last_discovery.is_none_or(|at| at.elapsed() >= MAX_INTERVAL);
        let busy = caravel_supervisor::busy();
        let result = fetch(outbound, provider, is_discovery_due).await;
        drop(busy);
        let error = result.as_ref().err().cloned();
        // Only the first outcome, and one that differs from the previous outcome, is logged.
        let mut is_new_outcome = false;
        provider.cache.send_modify(|cache| {
            is_new_outcome = cache.error != error || cache.attempt.is_none();
            cache.attempt = Some(began);
            cache.error = error.clone();
            if let Ok((discovery, keys)) = result {
                cache.discovery = Some(discovery);
                cache.keys = Some(Arc::new(keys));
            }
        });
        // Withdraw the warning of the previous attempt.
        drop(warning.take());
        if let Some(error) = error {
            let message =
                format!("the keys of the OIDC provider {issuer} cannot be fetched: {error}");
            warning = Some(Warning::problem(
                message,
                "check the issuer's URL and CA, and that this server reaches it",
            ));
            if is_new_outcome {
                tracing::error!(%issuer, %error, "oidc: cannot fetch the provider's keys; retrying");
            }
            sleep(backoff.next_delay()).await;
            last_discovery = None;
            continue;
        }
        if is_new_outcome {
            tracing::info!(%issuer, "oidc: fetched the provider's keys");
        }
        if is_discovery_due {
            last_discovery = Some(began);
        }
        backoff.reset();
        sleep(MIN_INTERVAL).await;
        // Wait until a token requests a fetch, or until `MAX_INTERVAL` is over.
        let _ = timeout(
            MAX_INTERVAL - MIN_INTERVAL,
            provider.refresh_requested.notified(),
        )
        .await;
    }
}

/// Fetches the provider's keys. The discovery document is fetched first if that is due, or if none
/// is cached.
async fn fetch(
    outbound: &Outbound,
    provider: &Provider,
    is_discovery_due: bool,
) -> Result<(Arc<Discovery>, KeySet), String> {
    let issuer = &provider.issuer;
    let cached = provider.cache.borrow().discovery.clone();
    let discovery = match cached {
        Some(cached) if !is_discovery_due => cached,
        _ => Arc::new(fetch_discovery(outbound, provider).await?),
    };
    let body = https::get(outbound, issuer, &discovery.jwks_uri).await?;
    let keys = KeySet::parse(&body).map_err(|error| error.to_string())?;
    Ok((discovery, keys))
}

/// Fetches the provider's discovery document, and checks that it names the configured issuer.
async fn fetch_discovery(outbound: &Outbound, provider: &Provider) -> Result<Discovery, String> {
    let issuer = &provider.issuer;
    let base = issuer.url.strip_suffix('/').unwrap_or(&issuer.url);
    let url = match issuer.discovery_url.as_str() {
        "" => format!("{base}/.well-known/openid-configuration"),
        given => given.to_owned(),
    };
    let body = https::get(outbound, issuer, &url).await?;
    let document: Discovery = serde_json::from_slice(&body)
        .map_err(|error| format!("failed to decode provider discovery object: {error}"))?;
    if document.issuer != issuer.url {
        return Err(format!(
            "issuer did not match the issuer returned by provider, expected {:?} got {:?}",
            issuer.url,
            abbreviated(&document.issuer)
        ));
    }
    Ok(document)
}
