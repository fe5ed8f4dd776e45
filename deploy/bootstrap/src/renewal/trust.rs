//! A node's side of a CA rotation. The node notices that the cluster publishes different CAs, and
//! reports which CAs it trusts. `Identity` holds the node's certificates and CAs.
//!
//! The node uses the published ClusterTrustBundles only to notice a change. It takes its CAs from
//! the response to a certificate renewal, never from an API object.

use crate::joining::Identity;
use caravel_auth::certificate::{
    CERTIFICATE_EXPIRY, SERVING_SIGNER, TRUSTED_CAS, hashes, parse_pem,
};
use caravel_auth::token::KEY_ID;
use caravel_auth::validity::Validity;
use caravel_client::Api;
use caravel_host::Backoff;
use futures::StreamExt as _;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;

const RETRY: Duration = Duration::from_secs(1);
/// How often the Node is annotated again during a CA rotation. The annotations are written
/// repeatedly because the Node may have been deleted and registered again.
const ROTATION_PERIOD: Duration = Duration::from_secs(30);
/// How often the Node is annotated again while no CA rotation is in progress.
const IDLE_PERIOD: Duration = Duration::from_secs(900);

/// Keeps `outdated` true while the cluster publishes bundles and none of them has exactly the
/// node's CAs. Returns when a bundle's annotation shows that the key that signs service account
/// tokens has been rotated.
pub async fn watch_bundles(
    client: kube::Client,
    identity: &Identity,
    outdated: &watch::Sender<bool>,
) {
    let own = hashes(&identity.ca);
    let events = Api::<ClusterTrustBundle>::all(client).watcher(watcher::Config::default());
    let mut events = events.default_backoff().boxed();
    // By bundle name: whether the bundle has the node's CAs, and the ID of its token signing key.
    let mut has_own_cas = BTreeMap::new();
    let mut token_keys = BTreeMap::new();
    while let Some(event) = events.next().await {
        match event {
            // The watcher lists all bundles again. `token_keys` is kept, so that a rotation is
            // noticed even if it happened while the watch was down.
            Ok(Event::Init) => has_own_cas.clear(),
            Ok(Event::Apply(bundle) | Event::InitApply(bundle)) => {
                if bundle.spec.signer_name.as_deref() == Some(SERVING_SIGNER) {
                    let key = bundle
                        .metadata
                        .annotations
                        .and_then(|mut all| all.remove(KEY_ID));
                    // The first sight of a bundle is not a rotation. Only a changed ID is.
                    let previous_key = token_keys.insert(bundle.metadata.name.clone(), key.clone());
                    if previous_key.is_some_and(|previous| previous != key) {
                        return tracing::info!(
                            "the token key was rotated: renewing the pods' tokens"
                        );
                    }
                    has_own_cas.insert(
                        bundle.metadata.name,
                        hashes(&bundle.spec.trust_bundle) == own,
                    );
                }
            }
            Ok(Event::Delete(bundle)) => {
                has_own_cas.remove(&bundle.metadata.name);
                token_keys.remove(&bundle.metadata.name);
            }
            Ok(Event::InitDone) => {}
            Err(error) => tracing::debug!(%error, "watch the cluster's CAs"),
        }
        let any_bundle_matches = has_own_cas.values().any(|equal| *equal);
        outdated.send_replace(!has_own_cas.is_empty() && !any_bundle_matches);
    }
}

/// Annotates the Node with its certificate's expiry and, if the CA was ever replaced, with the CAs that it trusts.
pub async fn keep_node_annotated(client: kube::Client, identity: &Identity, address: IpAddr) -> ! {
    let trusted = hashes(&identity.ca);
    let expiry =
        Validity::of_pem(&identity.client_cert).map(|validity| validity.expiry().to_string());
    let mut annotations = json!({CERTIFICATE_EXPIRY: expiry});
    // The certificate comes with a chain only if the CA was ever replaced.
    if parse_pem(&identity.client_cert).len() > 1 {
        annotations[TRUSTED_CAS] = trusted.join(",").into();
    }
    let patch = json!({"metadata": {"annotations": annotations}});
    let nodes = Api::<Node>::all(client);
    let mut backoff = Backoff::new(RETRY, ROTATION_PERIOD);
    loop {
        let retry = backoff.next_delay();
        let patched = Box::pin(patch_own(&nodes, &identity.node, address, &patch));
        let wait = match tokio::time::timeout(ROTATION_PERIOD, patched).await {
            // A node trusts several CAs only during a rotation.
            Ok(Ok(())) if trusted.len() == 1 => IDLE_PERIOD,
            Ok(Ok(())) => ROTATION_PERIOD,
            Ok(Err(error)) => {
                tracing::debug!(%error, "report the node's certificates");
                retry
            }
            Err(_timed_out) => retry,
        };
        tokio::time::sleep(wait).await;
    }
}

/// Patches the Node only if it has this machine's address, so that a clone of a machine cannot
/// overwrite the original machine's annotations.
async fn patch_own(
    nodes: &Api<Node>,
    name: &str,
    address: IpAddr,
    patch: &Value,
) -> anyhow::Result<()> {
    let status = nodes.get(name).await?.status.unwrap_or_default();
    let mut reported = status.addresses.iter().flatten();
    anyhow::ensure!(
        reported.any(|entry| entry.address.parse() == Ok(address)),
        "the Node has another address"
    );
    nodes
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::Authority;
    use kube::client::Body;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    const OWN_ADDRESS: &str = "192.0.2.1";

    /// Counts the patches that a node at `OWN_ADDRESS` sends to a Node that has `address`, in a
    /// little over twice `IDLE_PERIOD`.
    async fn patches(address: &'static str) -> u32 {
        let count = Arc::new(AtomicU32::new(0));
        let counted = count.clone();
        let api = tower::service_fn(move |request: http::Request<Body>| {
            if request.method() == http::Method::PATCH {
                counted.fetch_add(1, Ordering::Relaxed);
            }
            let addresses = json!([{"type": "InternalIP", "address": address}]);
            let node = json!({"metadata": {}, "status": {"addresses": addresses}});
            let body = Body::from(node.to_string().into_bytes());
            std::future::ready(http::Response::builder().body(body))
        });
        let stored = include_str!("../../../../tests/upgrade/node-identity/identity.json");
        let authority = Authority::create("issuer").unwrap();
        let identity = Identity {
            ca: authority.ca_pem(),
            client_cert: authority.issue_admin().unwrap().cert_pem,
            ..serde_json::from_str(stored).unwrap()
        };
        let client = kube::Client::new(api, "default");
        let reporting = Box::pin(keep_node_annotated(
            client,
            &identity,
            OWN_ADDRESS.parse().unwrap(),
        ));
        let _ = tokio::time::timeout(IDLE_PERIOD * 2 + ROTATION_PERIOD, reporting).await;
        count.load(Ordering::Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn the_node_is_annotated_periodically_but_never_by_a_cloned_machine() {
        assert_eq!(patches(OWN_ADDRESS).await, 3);
        assert_eq!(patches("192.0.2.2").await, 0);
    }
}
