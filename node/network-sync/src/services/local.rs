//! The part of the Service rules that needs no API server: the machine's addresses and reserved
//! ports, masquerading, and host ports.

use caravel_pod::status::is_terminal;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_cni::Attachments;
use caravel_net::{Port, node};
use caravel_network::services::{DnsPorts, HostPort, Nft, NodeProperties, Occupied};
use caravel_network::{FirewallError, ServiceProxy};
use caravel_node_state::pods::Pods;
use k8s_openapi::api::core::v1::{Node, Pod};
use tokio::sync::watch;

use crate::cni::PORT_MAPPINGS;
use crate::settings::Settings;
use crate::shared::bridge::PodNetworkWatch;
use crate::shared::facts::Facts;

/// The default ports of SSH and Raft, which no Service may use. `LocalRules::machine` adds the
/// node's configured ports. Any other port is protected only while a program listens on it.
const RESERVED_PORTS: [Port; 2] = [Port::tcp(22), Port::tcp(2380)];

#[derive(Clone)]
pub(crate) struct LocalRules {
    pub settings: Arc<Settings>,
    pub pods: Pods,
    /// The records of the CNI plugins' calls for each pod.
    pub attachments: Arc<Attachments>,
    /// The built-in pod network, once it is set up.
    pub network: PodNetworkWatch,
    /// The values that the node's network components publish to each other.
    pub facts: Arc<Facts>,
    pub dns_ports: watch::Receiver<DnsPorts>,
}

impl LocalRules {
    /// Applies these rules alone, for a node that has started without an API server.
    pub fn sync(&self, proxy: &mut ServiceProxy<Nft>) -> Result<(), FirewallError> {
        let (host_ports, _) = self.host_ports();
        let rules_changed = proxy.sync(&self.machine(None), &host_ports)?;
        if rules_changed {
            // Conntrack's sysctls exist only once a rule has loaded its module.
            caravel_network::tuning::raise_defaults();
        }
        route_loopback(
            &self.settings.bridge,
            host_ports.iter().any(|port| port.pod.is_ipv4()),
        );
        Ok(())
    }

    /// Returns the node's properties that the rules depend on. `own` is this node's Node object.
    /// Fields that depend on other objects are left empty, for the caller to fill in.
    pub(super) fn machine(&self, own: Option<&Node>) -> NodeProperties {
        let external = own
            .iter()
            .flat_map(|own| node::addresses(own, "ExternalIP"));
        let assigned = own.and_then(node::pod_ranges);
        let is_encrypted = *self.facts.encrypts.borrow();
        let wireguard_port = is_encrypted.then(|| Port::udp(self.settings.wireguard_port));
        NodeProperties {
            listed_addresses: self.settings.node_ips().chain(external).collect(),
            ports_denied_to_balancers: BTreeSet::new(),
            reserved_ports: RESERVED_PORTS
                .into_iter()
                .chain([
                    Port::tcp(self.settings.listen.port()),
                    Port::udp(self.settings.vxlan_port),
                ])
                .chain(wireguard_port)
                .collect(),
            api_ports: BTreeSet::new(),
            occupied: Occupied::default(),
            bridge_addresses: Arc::default(),
            unreachable_nodes: self.facts.unreachable_nodes.borrow().clone(),
            unlisted_addresses: (self.facts.unlisted_addresses.borrow().iter())
                .map(|address| (*address, BTreeSet::new()))
                .collect(),
            pod_ranges: if self.settings.has_plugin_network() {
                *self.facts.ranges_with_local_gateway.borrow()
            } else {
                assigned.or_else(|| Some(self.network.borrow().as_ref()?.ranges()))
            },
            masquerades_pods: !self.settings.has_plugin_network(),
            proxies_services: self.settings.cni.services,
            dns_ports: *self.dns_ports.borrow(),
            service_cidrs: BTreeSet::new(),
            zone: None,
            node: self.settings.name.clone(),
            cluster_cidr: self.settings.cluster_cidr,
            dns_ip: self.settings.cluster_dns,
            serves_dns: self.settings.cni.dns,
            api: self.settings.api_for_pods,
        }
    }

    /// Returns the host ports of non-terminal pods with an address, as two lists: the ports that
    /// need rules, and the ports that a CNI plugin maps.
    pub(super) fn host_ports(&self) -> (Vec<HostPort>, Vec<HostPort>) {
        let mut need_rules = BTreeSet::new();
        let mut mapped = BTreeSet::new();
        for view in self.pods.list() {
            let spec = view.pod.spec.as_ref();
            if is_terminal(&view.pod) || spec.and_then(|spec| spec.host_network) == Some(true) {
                continue;
            }
            // A CNI plugin that has received the pod's port mappings implements them itself.
            let ports = if self
                .attachments
                .has_capability_argument(&view.uid, PORT_MAPPINGS)
            {
                &mut mapped
            } else {
                &mut need_rules
            };
            ports.extend(
                view.ip
                    .iter()
                    .chain(&view.second_ip)
                    .flat_map(|ip| pod_host_ports(&view.pod, *ip)),
            );
        }
        (Vec::from_iter(need_rules), Vec::from_iter(mapped))
    }
}

fn pod_host_ports(pod: &Pod, pod_ip: IpAddr) -> Vec<HostPort> {
    let containers = pod.spec.iter().flat_map(caravel_pod::spec::long_running);
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            let host_ip = port
                .host_ip
                .as_deref()
                .and_then(|ip| ip.parse::<IpAddr>().ok());
            Some(HostPort {
                host_ip: host_ip.filter(|ip| !ip.is_unspecified()),
                port: Port::new(port.protocol.as_deref(), port.host_port?)?,
                pod: SocketAddr::new(pod_ip, u16::try_from(port.container_port).ok()?),
            })
        })
        .collect()
}

/// Sets `route_localnet` on the bridge, which lets packets from and to the loopback range cross it.
/// It must be enabled only while a host port needs it, and only while nftables rules keep pods from
/// reaching the host's loopback services.
pub(super) fn route_loopback(bridge: &str, enabled: bool) {
    let name = format!("net.ipv4.conf.{bridge}.route_localnet");
    if let Err(error) = caravel_network::sysctl::set(&name, if enabled { "1" } else { "0" })
        && enabled
    {
        tracing::warn!(%error, "host ports are not reachable on loopback");
    }
}
