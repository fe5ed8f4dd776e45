//! Receives the API server's stream of TLS certificates and basic-auth password hashes. While the
//! stream is interrupted, the certificates and hashes that were last received stay in use.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectName;
use caravel_ingress_rules::certificate;
use caravel_ingress_rules::feed::{HEARTBEAT, PATH, Update};
use futures::{AsyncBufReadExt as _, StreamExt as _};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::guards::basic::{Passwords, Users};

const RETRY: Duration = Duration::from_secs(1);

pub(crate) type Certificates = Arc<HashMap<ObjectName, Arc<CertifiedKey>>>;
/// The current certificates, or `None` until the first complete set has arrived.
pub(crate) type LoadedCertificates = watch::Sender<Option<Certificates>>;

/// Keeps `loaded` and `passwords` current, and reconnects when the stream fails. Never returns.
pub(crate) async fn follow(
    client: kube::Client,
    loaded: LoadedCertificates,
    passwords: Arc<Passwords>,
) {
    loop {
        if let Err(error) = stream(&client, &loaded, &passwords).await {
            tracing::debug!(%error, "the stream of certificates was interrupted");
        }
        sleep(RETRY).await;
    }
}

async fn stream(
    client: &kube::Client,
    loaded: &LoadedCertificates,
    passwords: &Passwords,
) -> anyhow::Result<()> {
    let request = http::Request::get(PATH).body(Vec::new())?;
    let body = timeout(HEARTBEAT * 3, client.request_stream(request)).await??;
    let mut lines = std::pin::pin!(body.lines());
    let (mut certificates, mut has_changed) = (HashMap::new(), true);
    let mut all_users = Users::new();
    while let Some(line) = timeout(HEARTBEAT * 3, lines.next()).await? {
        match serde_json::from_str(&line?)? {
            // `Synced` means that the set is complete. The server repeats that message, so publish
            // the set only if it has changed.
            Update::Synced if !std::mem::take(&mut has_changed) => continue,
            Update::Synced => {
                passwords.set(all_users.clone());
                loaded.send_replace(Some(Arc::new(certificates.clone())));
                continue;
            }
            Update::Removed(name) => _ = (certificates.remove(&name), all_users.remove(&name)),
            Update::Secret {
                name,
                users: Some(users),
                ..
            } => _ = all_users.insert(name, users.into()),
            Update::Secret {
                name, chain, key, ..
            } => {
                let new = caravel_host::blocking(|| {
                    certificate::from_pem(chain.as_bytes(), key.as_bytes())
                });
                // If the new certificate is invalid, keep the last good one. The Ingress controller
                // reports the error on the Ingress.
                let last_good = || loaded.borrow().as_ref()?.get(&name).cloned();
                let key = new
                    .ok()
                    .map(|parsed| Arc::new(parsed.key))
                    .or_else(last_good);
                certificates.extend(key.map(|key| (name, key)));
            }
        }
        has_changed = true;
    }
    Ok(())
}
