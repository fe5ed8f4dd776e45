//! Connects a pod's sandbox to Caravel's built-in network, or through CNI plugins, or both. The
//! setup then waits until the pod's NetworkPolicies are enforced.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_network::{Attached, Attacher, NetworkError, ipam};
use caravel_network_sync::{CoverError, Network, NetworkMode, OpenedNetwork, Policies, Settings};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::Notify;

use super::cni::{CniError, CniPlugins};

/// A pod waits this long for the built-in network before it reports a failure.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub(crate) enum AttachError {
    #[error("network is not ready: the node has no pod range yet (spec.podCIDR)")]
    NoPodCidr,
    #[error(transparent)]
    Builtin(#[from] NetworkError),
    #[error(transparent)]
    Cni(#[from] CniError),
    #[error(transparent)]
    Policies(#[from] CoverError),
}

pub(crate) struct SandboxNetwork {
    settings: Arc<Settings>,
    /// The built-in network, which is `None` until the node has set it up.
    builtin: OpenedNetwork,
    plugins: CniPlugins,
    policies: Policies,
    rules_changed: Arc<Notify>,
}

impl SandboxNetwork {
    pub fn new(settings: Arc<Settings>, network: &Network, plugins: CniPlugins) -> Self {
        Self {
            settings,
            builtin: network.pod_network_watch(),
            plugins,
            policies: network.policies(),
            rules_changed: network.rules_changed(),
        }
    }

    /// Returns why the pod cannot be connected yet.
    pub fn wait_reason(&self, pod: &Pod) -> Option<String> {
        self.plugins.wait_reason(pod)
    }

    /// Returns the addresses of a pod with `hostNetwork`.
    pub fn host_addresses(&self) -> Attached {
        Attached {
            ip: self.settings.node_ip,
            second_ip: self.settings.second_ip,
        }
    }

    /// Connects the network namespace `netns`. `cgroup` is the pod's cgroup.
    pub async fn attach(
        &self,
        pod: &Pod,
        netns: &Path,
        cgroup: &str,
    ) -> Result<Attached, AttachError> {
        let attached = if self.settings.has_plugin_network() {
            Box::pin(self.plugins.attach(pod, netns, cgroup)).await?
        } else {
            self.attach_builtin(pod, netns, cgroup).await?
        };
        // Wait until the NetworkPolicies apply to the new addresses.
        self.policies.cover(pod, attached).await?;
        Ok(attached)
    }

    async fn attach_builtin(
        &self,
        pod: &Pod,
        netns: &Path,
        cgroup: &str,
    ) -> Result<Attached, AttachError> {
        let uid = pod.metadata.uid();
        let network = self
            .wait_for_builtin()
            .await
            .ok_or(AttachError::NoPodCidr)?;
        // If plugins connected this pod before the node switched to the built-in network,
        // disconnect it from them first.
        if self.plugins.has_addresses(uid) {
            Box::pin(self.plugins.leave(pod)).await?;
        }
        let attached = network.attach(netns, uid).await?;
        // In chained mode, the CNI plugins run after the built-in network has connected the pod.
        if self.settings.cni.mode == NetworkMode::Chained {
            Box::pin(
                self.plugins
                    .chain(pod, (netns, cgroup), (&*network, attached)),
            )
            .await?;
        }
        Ok(attached)
    }

    async fn wait_for_builtin(&self) -> Option<Arc<dyn Attacher>> {
        let mut network = self.builtin.clone();
        let opened = tokio::time::timeout(OPEN_TIMEOUT, network.wait_for(Option::is_some)).await;
        let Ok(Ok(attacher)) = opened else {
            // The wait has timed out, or the sender is gone.
            return None;
        };
        attacher.clone()
    }

    pub async fn detach(&self, pod: &Pod) -> Result<(), NetworkError> {
        let uid = pod.metadata.uid();
        if self.plugins.are_in_use() {
            Box::pin(caravel_host::offload(self.plugins.detach(pod))).await;
        }
        // If the built-in network has allocated an address to the pod, wait for that network. Right
        // after the daemon has started, it may not be set up yet.
        let records = self.settings.address_dir();
        let has_address = caravel_host::blocking(|| records.join(uid).exists());
        if has_address && self.wait_for_builtin().await.is_none() {
            // The wait has timed out, so delete the address allocation on disk directly. Otherwise
            // the address would count as in use once the network is set up. The pod's veth is
            // deleted with the sandbox.
            caravel_host::blocking(|| ipam::remove_stored(&records, uid))?;
        }
        let network = self.builtin.borrow().clone();
        if let Some(network) = network {
            network.detach(uid).await?;
        }
        Ok(())
    }

    pub fn stored_address(&self, uid: &str) -> Option<IpAddr> {
        self.plugins.stored_address(uid)
    }

    /// Whether the pod's address belongs to a former pod CIDR or network mode of the node.
    pub fn is_outdated(&self, uid: &str, ip: IpAddr) -> bool {
        if self.settings.has_plugin_network() {
            return self.stored_address(uid) != Some(ip);
        }
        let network = self.builtin.borrow();
        network.as_ref().is_some_and(|network| {
            !network.ranges().primary().contains(&ip) || self.plugins.has_addresses(uid)
        })
    }

    /// Returns a receiver that is notified when the built-in network is set up, or gets another pod CIDR.
    pub fn changes(&self) -> OpenedNetwork {
        self.builtin.clone()
    }

    /// Requests a sync of the rules that are compiled from the node's pods, such as host ports.
    pub fn sync_rules(&self) {
        self.rules_changed.notify_one();
    }

    pub fn sync_policies(&self) {
        self.policies.request_sync();
    }
}
