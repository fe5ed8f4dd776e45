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
/// The stream counts as interrupted after three missed heartbeats.
const READ_TIMEOUT: Duration = HEARTBEAT.saturating_mul(3);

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
        if let Err(error) = receive_updates(&client, &loaded, &passwords).await {
            tracing::debug!(%error, "the stream of certificates was interrupted");
        }
        sleep(RETRY).await;
    }
}

/// Opens the stream, and applies its updates until it ends.
async fn receive_updates(
    client: &kube::Client,
    loaded: &LoadedCertificates,
    passwords: &Passwords,
) -> anyhow::Result<()> {
    let request = http::Request::get(PATH).body(Vec::new())?;
    let body = timeout(READ_TIMEOUT, client.request_stream(request)).await??;
    let mut lines = std::pin::pin!(body.lines());
    let mut certificates = HashMap::new();
    let mut all_users = Users::new();
    // The first complete set is published even if it is empty.
    let mut needs_publishing = true;
    while let Some(line) = timeout(READ_TIMEOUT, lines.next()).await? {
        match serde_json::from_str(&line?)? {
            // `Synced` means that the set is complete.
            Update::Synced if needs_publishing => {
                passwords.set(all_users.clone());
                loaded.send_replace(Some(Arc::new(certificates.clone())));
                needs_publishing = false;
            }
            // The server repeats `Synced` as a heartbeat.
            Update::Synced => {}
            Update::Removed(name) => {
                certificates.remove(&name);
                all_users.remove(&name);
                needs_publishing = true;
            }
            // An update has either users with their password hashes, or a certificate.
            Update::Secret {
                name,
                users: Some(users),
                ..
            } => {
                all_users.insert(name, users.into());
                needs_publishing = true;
            }
            Update::Secret {
                name, chain, key, ..
            } => {
                // If the new certificate is invalid, keep the last good one. The Ingress controller
                // reports the error on the Ingress.
                let usable = parse(&chain, &key).or_else(|| last_published(loaded, &name));
                if let Some(usable) = usable {
                    certificates.insert(name, usable);
                }
                needs_publishing = true;
            }
        }
    }
    Ok(())
}

/// Parses a certificate chain and its private key, both in PEM. Returns `None` if they are invalid.
fn parse(chain: &str, key: &str) -> Option<Arc<CertifiedKey>> {
    let parsed = caravel_host::blocking(|| certificate::from_pem(chain.as_bytes(), key.as_bytes()));
    parsed.ok().map(|parsed| Arc::new(parsed.key))
}

fn last_published(loaded: &LoadedCertificates, name: &ObjectName) -> Option<Arc<CertifiedKey>> {
    let published = loaded.borrow();
    published.as_ref()?.get(name).cloned()
}
