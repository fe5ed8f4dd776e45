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
        // `refreshing` completes only if there are no providers. After a reload, the loop starts
        // over with the new providers.
        if let Either::Left((_, reloaded)) =
            future::select(refreshing, pin!(reload(authentication, file))).await
        {
            reloaded.await;
        }
    }
}

/// Polls the configuration file, and returns once a change has been applied.
async fn reload(authentication: &OidcAuthenticator, file: &mut ConfigFile) {
    let mut unreadable = false;
    // The server shows a `Warning` to administrators until the `Warning` is dropped.
    let mut warning = None;
    loop {
        sleep(FILE_POLL).await;
        // While this guard exists, the supervisor checks that the loop does not stall.
        let _busy = caravel_supervisor::busy();
        let applied = match settings::read(&file.path).await {
            Err(_) if unreadable => continue,
            Err(error) => {
                unreadable = true;
                Err(error)
            }
            Ok(bytes) => {
                // After a read error, even unchanged content is loaded again, which clears the
                // warning.
                if !std::mem::take(&mut unreadable) && bytes == file.bytes {
                    continue;
                }
                file.bytes = bytes;
                authentication.reload(&file.bytes)
            }
        };
        let path = file.path.display();
        match applied {
            Ok(()) => return tracing::info!(%path, "reloaded authentication config"),
            Err(error) => {
                tracing::error!(%error, %path, "failed to reload authentication config; keeping the previous one");
                let message = format!("the authentication config {path} is not in use: {error}");
                warning.replace(Warning::problem(
                    message,
                    "correct the file: the server will not start with it",
                ));
            }
        }
    }
}

async fn keep_keys_current(outbound: &Outbound, provider: &Provider) {
    let issuer = &provider.issuer.url;
    let mut backoff = Backoff::new(MIN_INTERVAL, MAX_BACKOFF);
    let mut last_discovery = None::<Instant>;
    let mut warning = None;
    loop {
        let began = Instant::now();
        let discover = last_discovery.is_none_or(|at| at.elapsed() >= MAX_INTERVAL);
        let busy = caravel_supervisor::busy();
        let result = fetch(outbound, provider, discover).await;
        drop(busy);
        let (error, mut changed) = (result.as_ref().err().cloned(), false);
        provider.cache.send_modify(|cache| {
            changed = cache.error != error || cache.attempt.is_none();
            (cache.attempt, cache.error) = (Some(began), error.clone());
            if let Ok((discovery, keys)) = result {
                (cache.discovery, cache.keys) = (Some(discovery), Some(Arc::new(keys)));
            }
        });
        drop(warning.take());
        if let Some(error) = error {
            let message =
                format!("the keys of the OIDC provider {issuer} cannot be fetched: {error}");
            warning = Some(Warning::problem(
                message,
                "check the issuer's URL and CA, and that this server reaches it",
            ));
            if changed {
                tracing::error!(%issuer, %error, "oidc: cannot fetch the provider's keys; retrying");
            }
            sleep(backoff.next_delay()).await;
            last_discovery = None;
            continue;
        }
        if changed {
            tracing::info!(%issuer, "oidc: fetched the provider's keys");
        }
        if discover {
            last_discovery = Some(began);
        }
        backoff.reset();
        sleep(MIN_INTERVAL).await;
        let _ = timeout(
            MAX_INTERVAL - MIN_INTERVAL,
            provider.refresh_requested.notified(),
        )
        .await;
    }
}

/// Fetches the provider's keys. The discovery document is fetched first if `discover` is set, or if
/// none is cached.
async fn fetch(
    outbound: &Outbound,
    provider: &Provider,
    discover: bool,
) -> Result<(Arc<Discovery>, KeySet), String> {
    let issuer = &provider.issuer;
    let cached = provider.cache.borrow().discovery.clone();
    let discovery = match cached {
        Some(cached) if !discover => cached,
        _ => {
            let base = issuer.url.strip_suffix('/').unwrap_or(&issuer.url);
            let url = match issuer.discovery_url.as_str() {
                "" => format!("{base}/.well-known/openid-configuration"),
                given => given.to_owned(),
            };
            let document = https::get(outbound, issuer, &url).await?;
            let document: Discovery = serde_json::from_slice(&document)
                .map_err(|error| format!("failed to decode provider discovery object: {error}"))?;
            if document.issuer != issuer.url {
                return Err(format!(
                    "issuer did not match the issuer returned by provider, expected {:?} got {:?}",
                    issuer.url,
                    abbreviated(&document.issuer)
                ));
            }
            Arc::new(document)
        }
    };
    let keys = https::get(outbound, issuer, &discovery.jwks_uri).await?;
    Ok((
        discovery,
        KeySet::parse(&keys).map_err(|error| error.to_string())?,
    ))
}
