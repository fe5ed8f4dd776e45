//! The pod network of a node that starts without a server, from what it saved while it had one (ADR 53).
//!
//! Never replaces the routes or rules of the previous daemon: its pods may still be running.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use caravel_host::blocking;
use caravel_net::Cidrs;
use caravel_network::services::Nft;
use caravel_network::{NetworkConfig, PodNetwork, ServiceProxy, firewall};
use futures::future::OptionFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::encryption::Encryption;
use super::uplink::Uplink;
use super::{readiness, rules};
use crate::context::NodeContext;
use crate::plugins::record;

const FILE: &str = "pod-network.json";
const RETRY: Duration = Duration::from_secs(10);
/// Limits the rate at which tenants can make the node write the file.
const SAVE_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SavedNetwork {
    pod_cidrs: String,
    /// Their pods wait for a server, since the policies themselves are not saved.
    namespaces_with_policies: BTreeSet<String>,
}

impl SavedNetwork {
    /// `None` if the file is missing or damaged.
    pub fn load(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()
    }

    pub fn allows(&self, namespace: &str) -> bool {
        !self.namespaces_with_policies.contains(namespace)
    }

    fn observe(context: &NodeContext) -> Option<Self> {
        let pod_cidrs = context.network.borrow().as_ref()?.ranges().to_string();
        let objects = context.policy_feed.known.lock().objects.clone()?;
        let namespaces = objects
            .policies
            .keys()
            .filter_map(|key| Some(key.split_once('/')?.0.to_owned()));
        Some(Self {
            pod_cidrs,
            namespaces_with_policies: namespaces.collect(),
        })
    }

    fn save(&self, data_dir: &Path) -> std::io::Result<()> {
        let path = data_dir.join(FILE);
        // An outdated file could let a pod start without its policies.
        record::replace(&path, &serde_json::to_vec(self)?)
            .inspect_err(|_| drop(std::fs::remove_file(&path)))
    }
}

/// Keeps the file up to date. Never returns.
pub(crate) async fn keep_saved(context: Arc<NodeContext>) {
    let data_dir = &context.config.data_dir;
    let mut saved = blocking(|| SavedNetwork::load(data_dir));
    // Notified after each change of the pod CIDR or the policies, and every minute.
    let mut changes = context.policies.subscribe();
    loop {
        blocking(|| {
            let current = SavedNetwork::observe(&context);
            if let Some(current) = current.filter(|current| saved.as_ref() != Some(current)) {
                let result = current.save(data_dir);
                if let Err(error) = &result {
                    tracing::warn!(%error, "{FILE} is not saved: without a server, only static pods with hostNetwork will start");
                }
                saved = result.is_ok().then_some(current);
            }
        });
        tokio::time::sleep(SAVE_EVERY).await;
        let _ = changes.changed().await;
    }
}

/// Opens the bridge, and keeps masquerading and host ports up to date until the node is registered.
pub(crate) async fn serve(
    context: &NodeContext,
    saved: &SavedNetwork,
    uplink: &Uplink,
    opened: &watch::Sender<Option<Arc<PodNetwork>>>,
) {
    let config = &context.config;
    let mut proxy = ServiceProxy::new(Nft);
    let owns_rules = matches!(blocking(|| proxy.check(config.cluster_cidr)), Ok(false));
    let mut encryption = (owns_rules && Encryption::was_on(config)).then(Encryption::new);
    while context.is_standalone() {
        let reconcile = async {
            if let Some(encryption) = &mut encryption {
                encryption.block_clear_text(config).await?;
            }
            if opened.borrow().is_none() {
                let network = open(context, saved, uplink).await?;
                opened.send_replace(Some(Arc::new(network)));
            }
            if owns_rules {
                blocking(|| rules::sync_local(context, &mut proxy))?;
            }
            blocking(|| firewall::allow(&readiness::needs(context)))
                .context("add rules to iptables")
        };
        if let Err(error) = reconcile.await {
            tracing::warn!("cannot set up the network of static pods: {error:#}");
        }
        tokio::select! {
            () = context.until_standalone_ends() => {}
            Some(()) = OptionFuture::from(encryption.as_mut().map(|it| it.guard.changed())) => {}
            // A pod publishes its address right after it notifies.
            () = context.rules_changed.notified() => tokio::time::sleep(Duration::from_millis(50)).await,
            () = tokio::time::sleep(RETRY) => {}
        }
    }
}

async fn open(
    context: &NodeContext,
    saved: &SavedNetwork,
    uplink: &Uplink,
) -> anyhow::Result<PodNetwork> {
    let config = &context.config;
    let bridge = uplink
        .interfaces
        .iter()
        .find(|link| link.name == config.bridge);
    let network = PodNetwork::open(NetworkConfig {
        bridge: config.bridge.clone(),
        pod_cidr: saved
            .pod_cidrs
            .parse::<Cidrs>()
            .map_err(anyhow::Error::msg)
            .context(FILE)?,
        cluster_cidr: config.cluster_cidr,
        mtu: bridge.map_or_else(|| uplink.pod_mtu(config.mtu, false), |bridge| bridge.mtu),
        state_dir: config.address_dir(),
        dns_ip: config.cluster_dns,
    });
    Ok(network.await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_file_is_read() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/standalone");
        let saved = SavedNetwork::load(&fixture).unwrap();
        assert_eq!(
            saved.pod_cidrs.parse::<Cidrs>().unwrap().to_string(),
            saved.pod_cidrs
        );
        assert!(saved.allows("default") && !saved.allows("isolated"));
    }
}
