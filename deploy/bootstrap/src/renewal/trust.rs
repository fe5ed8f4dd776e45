//! A node's side of a CA rotation: it notices that the cluster publishes other CAs, and reports those that it has.
//!
//! The published bundle is only a signal. The node takes its CAs from the response to a renewal, never from an API object.

use crate::joining::Identity;
use caravel_auth::certificate::{SERVING_SIGNER, TRUSTED_CAS, hashes, parse_pem};
use caravel_client::Api;
use futures::StreamExt as _;
use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event};
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

const RETRY: Duration = Duration::from_secs(1);
/// During a rotation the report is repeated, in case the Node was deleted and registered again.
const REPEAT: Duration = Duration::from_secs(30);

/// Keeps `outdated` true while the cluster publishes bundles and none of them equals the node's.
pub async fn compare(client: kube::Client, identity: &Identity, outdated: &watch::Sender<bool>) {
    let own = hashes(&identity.ca);
    let events = Api::<ClusterTrustBundle>::all(client).watcher(watcher::Config::default());
    let mut events = events.default_backoff().boxed();
    let mut equal = BTreeMap::new();
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => equal.clear(),
            Ok(Event::Apply(it) | Event::InitApply(it)) => {
                if it.spec.signer_name.as_deref() == Some(SERVING_SIGNER) {
                    equal.insert(it.metadata.name, hashes(&it.spec.trust_bundle) == own);
                }
            }
            Ok(Event::Delete(it)) => drop(equal.remove(&it.metadata.name)),
            Ok(Event::InitDone) => {}
            Err(error) => tracing::debug!(%error, "watch the cluster's CAs"),
        }
        outdated.send_replace(!equal.is_empty() && !equal.values().any(|equal| *equal));
    }
}

/// Annotates the Node, if its certificates are of a rotated CA.
pub async fn report(client: kube::Client, identity: &Identity) {
    if parse_pem(&identity.client_cert).len() < 2 {
        return;
    }
    let trusted = hashes(&identity.ca);
    let patch = json!({"metadata": {"annotations": {TRUSTED_CAS: trusted.join(",")}}});
    let (nodes, patch, params) = (
        Api::<Node>::all(client),
        Patch::Merge(&patch),
        PatchParams::default(),
    );
    let mut retry = RETRY;
    loop {
        let patched = nodes.patch(&identity.node, &params, &patch);
        let wait = match tokio::time::timeout(REPEAT, patched).await {
            Ok(Ok(_)) if trusted.len() == 1 => return,
            Ok(Ok(_)) => REPEAT,
            Ok(Err(error)) => {
                tracing::debug!(%error, "report the node's CAs");
                retry
            }
            Err(_) => retry,
        };
        retry = (retry * 2).min(REPEAT);
        tokio::time::sleep(wait).await;
    }
}
