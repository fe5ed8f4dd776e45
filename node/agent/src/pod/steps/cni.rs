//! Connects a pod's sandbox through CNI plugins, with the arguments that containerd gives them.
//!
//! The node's `pod-network` setting has three modes. In `builtin`, no plugin runs. In `chained`,
//! Caravel's built-in network connects the pod, and plugins run after it. In `cni`, plugins alone
//! connect the pod.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_api::quantity::Quantity;
use caravel_cni::Request;
use caravel_cni::builtin::Link;
use caravel_cni::config::ConfigError;
use caravel_net::{Cidrs, ResolvConf};
use caravel_network::{Attached, Attacher, ipam};
use caravel_network_sync::{Cni, DatapathError, NetworkMode, PORT_MAPPINGS, Settings};
use caravel_node_state::events::{Events, Kind};
use caravel_node_state::health::{Health, Part};
use caravel_node_state::pods::Pods;
use caravel_runtime::Runtime;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use crate::container::hosts;
use crate::container::node_info::NodeInfo;

const SETUP_FAILED: &str = "failed to setup network for sandbox";
/// The bandwidth limits that the kubelet accepts, in bits per second.
const RATES: std::ops::RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CniError {
    #[error("the plugins returned no address")]
    NoAddress,
    #[error(transparent)]
    Datapath(#[from] DatapathError),
    #[error("{SETUP_FAILED}: {0}")]
    Config(#[from] ConfigError),
    #[error("{SETUP_FAILED}: the annotation {0} must be a quantity from 1k to 1P")]
    Bandwidth(String),
    #[error("{SETUP_FAILED}: {0}")]
    Add(#[source] caravel_cni::CniError),
    #[error("failed to destroy the sandbox's former network: {0}")]
    Leave(#[source] caravel_cni::CniError),
}

#[derive(Clone)]
pub(crate) struct CniPlugins {
    settings: Arc<Settings>,
    /// Its `attachments()` run CNI ADD and DEL, and record the pods that plugins have connected.
    cni: Cni,
    node: NodeInfo,
    runtime: Arc<dyn Runtime>,
    pods: Pods,
    health: watch::Receiver<Health>,
    events: Events,
}

impl CniPlugins {
    pub fn new(
        settings: Arc<Settings>,
        cni: Cni,
        node: NodeInfo,
        runtime: Arc<dyn Runtime>,
        pods: Pods,
        health: watch::Receiver<Health>,
        events: Events,
    ) -> Self {
        Self {
            settings,
            cni,
            node,
            runtime,
            pods,
            health,
            events,
        }
    }

    /// Whether plugins have given the pod its addresses.
    pub fn has_addresses(&self, uid: &str) -> bool {
        self.cni.attachments().addresses(uid).is_some()
    }

    /// Whether plugins have connected any pod.
    pub fn are_in_use(&self) -> bool {
        !self.cni.attachments().is_empty()
    }

    /// Returns the pod's primary address from the node's records, in every network mode.
    pub fn stored_address(&self, uid: &str) -> Option<IpAddr> {
        self.cni.stored_address(uid)
    }

    /// Why the pod cannot get a network yet.
    pub fn wait_reason(&self, pod: &Pod) -> Option<String> {
        let parts: &[Part] = match self.settings.cni.mode {
            NetworkMode::Builtin => return None,
            NetworkMode::Chained => &[Part::Cni],
            NetworkMode::Cni => &[Part::Cni, Part::Network],
        };
        let is_host_network = pod
            .spec
            .as_ref()
            .is_some_and(|spec| spec.host_network == Some(true));
        if is_host_network || self.has_addresses(pod.metadata.uid()) {
            return None;
        }
        let health = self.health.borrow();
        let problem = parts.iter().find_map(|part| health.problems.get(part))?;
        Some(format!("network is not ready: {problem}"))
    }

    /// Connects the pod in the mode `pod-network: cni`. `cgroup` is the pod's cgroup.
    pub async fn attach(
        &self,
        pod: &Pod,
        netns: &Path,
        cgroup: &str,
    ) -> Result<Attached, CniError> {
        let result = self.add_and_check(pod, netns, cgroup).await;
        if result.is_err() {
            self.discard_sandbox(pod, None).await;
        }
        result
    }

    /// Runs CNI ADD, and checks the network that the plugins have set up.
    async fn add_and_check(
        &self,
        pod: &Pod,
        netns: &Path,
        cgroup: &str,
    ) -> Result<Attached, CniError> {
        let addresses = self.add(pod, (netns, cgroup), None).await?;
        let attached =
            caravel_network_sync::primary_and_secondary(&addresses, self.settings.cluster_cidr)
                .ok_or(CniError::NoAddress)?;
        // Refuse a network on which the built-in NetworkPolicy could not be enforced.
        self.cni.check_families(&addresses)?;
        self.cni.check_datapath(pod, netns).await?;
        self.warn_if_outside_cluster_cidr(pod, &addresses);
        Ok(attached)
    }

    fn warn_if_outside_cluster_cidr(&self, pod: &Pod, addresses: &[IpAddr]) {
        let cluster_cidr = self.settings.cluster_cidr;
        let Some(ip) = addresses.iter().find(|ip| !cluster_cidr.contains(**ip)) else {
            return;
        };
        let message = format!(
            "The CNI plugin assigned {ip}, which is outside cluster-cidr {cluster_cidr}: Services, DNS and the firewall treat the pod as a foreign host. Configure the plugin with that range"
        );
        self.events
            .pod(pod, Kind::Warning, "PodIPOutsideClusterCIDR", message);
    }

    /// Runs the plugins in the mode `pod-network: chained`, after the built-in `network` has
    /// connected the pod. `sandbox` is the pod's network namespace and cgroup.
    pub async fn chain(
        &self,
        pod: &Pod,
        sandbox: (&Path, &str),
        (network, attached): (&dyn Attacher, Attached),
    ) -> Result<(), CniError> {
        let ips = std::iter::once(attached.ip).chain(attached.second_ip);
        let link = Link {
            host_interface: caravel_network::pods::veth_name(pod.metadata.uid()),
            // Each address is paired with the gateway of its range.
            addresses: ips
                .zip(network.ranges().iter().map(ipam::gateway))
                .collect(),
        };
        let added = self.add(pod, sandbox, Some(link)).await;
        if added.is_err() {
            self.discard_sandbox(pod, Some(network)).await;
        }
        added.map(drop)
    }

    /// Runs CNI DEL. A failure is only an Event, because the node retries the DEL in the background.
    pub async fn detach(&self, pod: &Pod) {
        if let Err(error) = self.cni.attachments().delete(pod.metadata.uid()).await {
            let message =
                format!("failed to destroy network for sandbox: {error}; the node will try again");
            self.events
                .pod(pod, Kind::Warning, "FailedKillPod", message);
        }
    }

    /// Disconnects a pod that plugins connected before the node switched to the built-in network.
    /// If a plugin's DEL fails, its network interfaces may remain, so the sandbox is replaced.
    pub async fn leave(&self, pod: &Pod) -> Result<(), CniError> {
        let Err(error) = self.cni.attachments().delete(pod.metadata.uid()).await else {
            return Ok(());
        };
        self.discard_sandbox(pod, None).await;
        Err(CniError::Leave(error))
    }

    /// Removes the sandbox unless containers run in it, so that the next ADD gets a new network
    /// namespace, as in containerd. A plugin that failed may have left interfaces in the current
    /// namespace.
    async fn discard_sandbox(&self, pod: &Pod, builtin: Option<&dyn Attacher>) {
        let uid = pod.metadata.uid();
        if self.pods.by_uid(uid).is_some_and(|view| view.runs) {
            return;
        }
        if self.has_addresses(uid) {
            self.detach(pod).await;
        }
        if let Some(network) = builtin
            && let Err(error) = network.detach(uid).await
        {
            tracing::warn!(uid, %error, "the pod keeps its address");
        }
        if let Err(error) = self.runtime.remove_sandbox(uid).await {
            tracing::warn!(uid, %error, "the pod keeps its sandbox");
        }
    }

    /// Runs CNI ADD, and returns the pod's addresses. `builtin` is the pod's interface on the
    /// built-in network, in the mode `chained`.
    async fn add(
        &self,
        pod: &Pod,
        (netns, cgroup): (&Path, &str),
        builtin: Option<Link>,
    ) -> Result<Vec<IpAddr>, CniError> {
        let node_addresses = Vec::from_iter(self.settings.node_ips());
        let mut request = Request {
            namespace: pod.metadata.namespace(),
            name: pod.metadata.name(),
            uid: pod.metadata.uid(),
            netns,
            capabilities: Map::new(),
            builtin,
            node_addresses: &node_addresses,
        };
        if let Some(addresses) = self.cni.attachments().existing(&request) {
            return Ok(addresses);
        }
        let network = self.cni.load()?;
        let resolv_conf = hosts::resolv_conf(pod, &self.node.dns(&self.node.host_files()));
        let ranges = self.cni.pod_ranges();
        request.capabilities = capabilities(pod, ranges, &ResolvConf::parse(&resolv_conf), cgroup);
        if request.builtin.is_some() {
            // The built-in network implements host ports itself.
            request.capabilities.remove(PORT_MAPPINGS);
        }
        if network.has_capability("bandwidth")
            && let Some(limits) = bandwidth(pod)?
        {
            request.capabilities.insert("bandwidth".to_owned(), limits);
        }
        // Refuse Cilium while the built-in NetworkPolicy is on, because Cilium bypasses netfilter.
        self.cni.admit(&network)?;
        self.cni
            .attachments()
            .add(network, request)
            .await
            .map_err(CniError::Add)
    }
}

/// Builds the CNI capability arguments, which plugins receive as `runtimeConfig`.
fn capabilities(
    pod: &Pod,
    ranges: Option<Cidrs>,
    dns: &ResolvConf,
    cgroup: &str,
) -> Map<String, Value> {
    let containers = pod.spec.iter().flat_map(caravel_pod::spec::long_running);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let mappings = Vec::from_iter(ports.filter(|port| port.host_port > Some(0)).map(|port| {
        json!({
            "hostPort": port.host_port,
            "containerPort": port.container_port,
            "protocol": port.protocol.as_deref().unwrap_or("TCP").to_lowercase(),
            "hostIP": port.host_ip.as_deref().unwrap_or_default(),
        })
    }));
    let servers = Vec::from_iter(dns.nameservers.iter().map(|server| server.ip));
    let mut arguments = Map::new();
    if !mappings.is_empty() {
        arguments.insert(PORT_MAPPINGS.to_owned(), mappings.into());
    }
    if let Some(ranges) = ranges {
        let subnets = Value::from_iter(ranges.iter().map(|range| json!([{"subnet": range}])));
        arguments.insert("ipRanges".to_owned(), subnets);
    }
    arguments.insert(
        "dns".to_owned(),
        json!({"servers": servers, "searches": dns.search, "options": dns.options}),
    );
    arguments.insert("cgroupPath".to_owned(), cgroup.into());
    let annotations = json!(pod.metadata.annotations.clone().unwrap_or_default());
    arguments.insert("io.kubernetes.cri.pod-annotations".to_owned(), annotations);
    arguments
}

fn bandwidth(pod: &Pod) -> Result<Option<Value>, CniError> {
    let mut limits = Map::new();
    for direction in ["ingress", "egress"] {
        let key = format!("kubernetes.io/{direction}-bandwidth");
        let Some(text) = pod
            .metadata
            .annotations
            .as_ref()
            .and_then(|all| all.get(&key))
        else {
            continue;
        };
        let rate = Quantity::parse(text)
            .ok()
            .map(|rate| rate.value())
            .filter(|rate| RATES.contains(rate));
        let rate = rate.ok_or(CniError::Bandwidth(key))?;
        limits.insert(format!("{direction}Rate"), rate.into());
        limits.insert(format!("{direction}Burst"), u32::MAX.into());
    }
    Ok((!limits.is_empty()).then(|| limits.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidth_annotations_are_rates_in_a_sane_range() {
        for (text, expected) in [
            ("10M", Some(10_000_000)),
            ("1k", Some(1000)),
            ("999", None),
            ("2P", None),
            ("-1M", None),
            ("1e30", None),
            ("fast", None),
        ] {
            let pod =
                json!({"metadata": {"annotations": {"kubernetes.io/egress-bandwidth": text}}});
            let limits = bandwidth(&serde_json::from_value(pod).unwrap())
                .ok()
                .flatten();
            let expected =
                expected.map(|rate| json!({"egressRate": rate, "egressBurst": u32::MAX}));
            assert_eq!(limits, expected, "{text}");
        }
        assert_eq!(bandwidth(&Pod::default()).unwrap(), None);
    }

    #[test]
    fn capability_arguments_follow_the_cni_conventions() {
        let ports = json!([{"containerPort": 80}, {"containerPort": 53, "hostPort": 5353, "protocol": "UDP"}]);
        let pod = json!({"metadata": {"annotations": {"a": "b"}}, "spec": {"containers": [{"name": "c", "ports": ports}]}});
        let ranges = "10.42.1.0/24,fd00:42::/64".parse().ok();
        let dns = ResolvConf::parse("nameserver 10.43.0.10\nsearch svc\noptions ndots:5\n");
        let found = capabilities(&serde_json::from_value(pod).unwrap(), ranges, &dns, "/pod1");
        let expected = json!({
            "portMappings": [{"hostPort": 5353, "containerPort": 53, "protocol": "udp", "hostIP": ""}],
            "ipRanges": [[{"subnet": "10.42.1.0/24"}], [{"subnet": "fd00:42::/64"}]],
            "dns": {"servers": ["10.43.0.10"], "searches": ["svc"], "options": ["ndots:5"]},
            "cgroupPath": "/pod1",
            "io.kubernetes.cri.pod-annotations": {"a": "b"},
        });
        assert_eq!(Value::Object(found), expected);
    }
}
