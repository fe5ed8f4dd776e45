//! Checks the *datapath* of pods on a CNI plugin's network: whether their packets pass through the
//! host's netfilter hooks. The built-in Services and NetworkPolicy apply only to packets that do,
//! and a policy must never be silently ignored.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use caravel_cni::{INTERFACE, Network};
use caravel_net::Family;
use caravel_network::NetworkError;
use caravel_network::plugin::{self, Datapath};
use caravel_node_state::events::Kind;
use caravel_runtime::Runtime;
use caravel_supervisor::busy;
use k8s_openapi::api::core::v1::Pod;

use super::Cni;
use crate::shared::warnings::{NodeEvents, Warnings};

const PERIOD: Duration = Duration::from_secs(30);
/// The common end of the messages of [`DatapathError`].
const UNENFORCEABLE: &str = "past the node's packet rules, so the built-in NetworkPolicy cannot be enforced. Set `disable-network-policy: true` on the node to leave policies to the plugin";

#[derive(Debug, thiserror::Error)]
pub enum DatapathError {
    #[error("Cilium forwards packets {UNENFORCEABLE}")]
    Cilium,
    #[error(
        "the CNI plugin assigned {0}, of a family that cluster-cidr lacks: its packets go {UNENFORCEABLE}"
    )]
    ForeignFamily(IpAddr),
    #[error("the CNI plugin connects the pod {UNENFORCEABLE}")]
    Bypass,
    #[error(transparent)]
    Network(#[from] NetworkError),
}

impl Cni {
    /// Rejects a Cilium network while the built-in NetworkPolicy is enabled. Cilium's pod
    /// interfaces look like ordinary routed ones, but eBPF redirects their packets around
    /// netfilter.
    pub fn admit(&self, network: &Network) -> Result<(), DatapathError> {
        let is_cilium = network.has_plugin("cilium-cni") || network.delegates_to("cilium");
        if self.settings.has_plugin_network() && self.settings.cni.network_policy && is_cilium {
            return Err(DatapathError::Cilium);
        }
        Ok(())
    }

    /// Rejects an address outside the IP families of `cluster-cidr` while the built-in
    /// NetworkPolicy is enabled, because the node has rules only for those families.
    pub fn check_families(&self, addresses: &[IpAddr]) -> Result<(), DatapathError> {
        let is_foreign = |ip: &&IpAddr| self.settings.cluster_cidr.of(Family::of(**ip)).is_none();
        match addresses.iter().find(is_foreign) {
            Some(ip) if self.settings.cni.network_policy => Err(DatapathError::ForeignFamily(*ip)),
            _ => Ok(()),
        }
    }

    /// Checks the datapath of a newly connected pod, and enables bridge netfilter if it is bridged.
    pub async fn check_datapath(&self, pod: &Pod, netns: &Path) -> Result<(), DatapathError> {
        if !self.needs_netfilter() {
            return Ok(());
        }
        match plugin::datapath(netns, INTERFACE).await? {
            Datapath::Routed => Ok(()),
            Datapath::Bridged => {
                self.facts.has_plugin_bridge.store(true, Relaxed);
                Ok(plugin::filter_bridges(self.settings.cluster_cidr).await?)
            }
            Datapath::Bypass if self.settings.cni.network_policy => Err(DatapathError::Bypass),
            Datapath::Bypass => {
                let message = "The CNI plugin connects the pod past the node's packet rules: it reaches Services and cluster DNS only if the plugin routes them to the node";
                self.events
                    .pod(pod, Kind::Warning, "ServicesBypassed", message);
                Ok(())
            }
        }
    }

    /// Whether the built-in Services or the built-in NetworkPolicy are enabled.
    pub(crate) fn needs_netfilter(&self) -> bool {
        self.settings.cni.services || self.settings.cni.network_policy
    }
}

/// Warns of running pods that bypass NetworkPolicy. Such pods exist if they were connected before
/// the built-in NetworkPolicy was enabled. It also keeps `br_netfilter` enabled.
#[derive(Clone)]
pub(crate) struct DatapathCheck {
    pub cni: Cni,
    pub runtime: Arc<dyn Runtime>,
    pub node_events: NodeEvents,
}

impl DatapathCheck {
    pub async fn run(self) {
        let mut bypassing = self.inspect_running_pods().await;
        let mut warnings = Warnings::default();
        loop {
            // The supervisor reports a stall if this guard is held for too long.
            let stall_guard = busy();
            bypassing.retain(|uid| self.is_attached(uid));
            let mut problems = Vec::new();
            if !bypassing.is_empty() {
                let message = "NetworkPolicy is not enforced for running pods whose packets bypass the node's rules";
                let remedy = "set `disable-network-policy: true` to leave policies to the plugin, or delete those pods";
                problems.push((message.to_owned(), remedy.to_owned()));
            }
            if self.cni.facts.has_plugin_bridge.load(Relaxed)
                && let Err(error) = plugin::filter_bridges(self.cni.settings.cluster_cidr).await
            {
                // The error names the kernel module `br_netfilter`, to which the remedy refers.
                let message = format!(
                    "Services and NetworkPolicy do not apply between the pods of this node: {error}"
                );
                problems.push((message, "load that module".to_owned()));
            }
            warnings.set(&self.node_events, "PacketRulesBypassed", problems);
            drop(stall_guard);
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Whether the CNI plugins have connected the pod, and have not disconnected it since.
    fn is_attached(&self, pod_uid: &str) -> bool {
        self.cni.attachments.addresses(pod_uid).is_some()
    }

    /// Records whether any pod is on a bridge, and returns the UIDs of the pods that bypass NetworkPolicy.
    async fn inspect_running_pods(&self) -> Vec<String> {
        let _stall_guard = busy();
        let cni = &self.cni;
        // If the configured network is Cilium's, every pod on it bypasses the rules.
        let all_bypass = cni.load().is_ok_and(|network| cni.admit(&network).is_err());
        let mut bypassing = Vec::new();
        for sandbox in self.runtime.sandboxes().await.unwrap_or_default() {
            let uid = sandbox.spec.pod_uid;
            if !self.is_attached(&uid) {
                continue;
            }
            let Some(netns) = sandbox.netns else {
                continue;
            };
            let datapath = plugin::datapath(&netns, INTERFACE).await.ok();
            if datapath == Some(Datapath::Bridged) {
                cni.facts.has_plugin_bridge.store(true, Relaxed);
            }
            let bypasses = all_bypass || datapath == Some(Datapath::Bypass);
            if cni.settings.cni.network_policy && bypasses {
                bypassing.push(uid);
            }
        }
        bypassing
    }
}
