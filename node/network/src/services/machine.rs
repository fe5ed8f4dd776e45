//! The properties of this node and of the cluster's configuration that the Services' nftables rules
//! depend on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_net::{Cidrs, Family, Port};
use ipnet::IpNet;
use k8s_openapi::api::discovery::v1::Endpoint;

use crate::peers::encryption::BridgeAddresses;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeProperties {
    /// This node's name, which identifies local endpoints.
    pub node: String,
    /// The node's zone, for `trafficDistribution`.
    pub zone: Option<String>,
    /// The node's internal and external IPs. A load balancer that has no address from a pool is
    /// served on these.
    pub addresses: Vec<IpAddr>,
    /// The ports that a load balancer or the Ingress proxy wants, but that are already in use on
    /// `addresses`. No load balancer is served on these ports.
    pub ports_in_use: BTreeSet<Port>,
    /// The node's addresses that its Node object does not list, including 127.0.0.1, each with its
    /// ports in use. The load balancers that are served on `addresses` are served on these too.
    pub other_addresses: BTreeMap<IpAddr, BTreeSet<Port>>,
    /// The ports, such as SSH's, that no Service gets on any node of the cluster, even while
    /// nothing listens on them.
    pub reserved_ports: BTreeSet<Port>,
    /// The ports of the API servers. No Service's external IP is served on these ports, because an
    /// API server may also be reached at addresses that this node does not know.
    pub api_ports: BTreeSet<Port>,
    /// The addresses and ports that a Service's external IPs and load balancer must avoid.
    pub occupied: Occupied,
    /// Maps a node's name and IP to the address of its pod bridge. It lists only the node IPs that
    /// WireGuard does not tunnel. Traffic for an endpoint at such an IP is sent to the bridge.
    /// The map is empty without WireGuard.
    pub bridge_addresses: Arc<BridgeAddresses>,
    /// The nodes that no longer answer this node's probes.
    pub unreachable_nodes: Arc<BTreeSet<String>>,
    /// The node's pod ranges. `None` until the pod bridge has been given the first address of each
    /// range.
    pub pod_ranges: Option<Cidrs>,
    /// The ranges that cluster IPs are taken from.
    pub service_cidrs: BTreeSet<IpNet>,
    /// The ranges of all pods of the cluster. Each of their IP families gets an nftables table.
    pub cluster_cidr: Cidrs,
    /// The cluster IP of the DNS Service. This address is assigned to this node, even if
    /// `serves_dns` is false.
    pub dns_ip: IpAddr,
    /// Whether the node runs its own DNS server. If not, the Service with `dns_ip` gets rules like
    /// any other.
    pub serves_dns: bool,
    pub dns_ports: DnsPorts,
    /// The address of the node's local load balancer for the API. It replaces the endpoints of
    /// `default/kubernetes`, because those may include an API server that has just died.
    pub api: SocketAddr,
    /// Whether these rules masquerade pods' connections out of the cluster. With a CNI plugin,
    /// masquerading is left to the plugin.
    pub masquerades_pods: bool,
    /// If false, only DNS and host ports get rules.
    pub proxies_services: bool,
}

/// The addresses and ports that are already taken. They restrict only Services with external IPs or
/// a load balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Occupied {
    /// The addresses of all Nodes and API servers.
    pub machines: Arc<BTreeSet<IpAddr>>,
    /// The ports on this node's addresses that a program or a host port uses. These restrict
    /// external IPs, whereas `NodeProperties::ports_in_use` restricts load balancers.
    pub ports: BTreeSet<(IpAddr, Port)>,
    /// The ports on this node's addresses that the Ingress proxy uses.
    pub ingress_ports: BTreeSet<(IpAddr, Port)>,
    /// The addresses that load balancers got from the address pool, each with the namespace of a
    /// Service that has the address.
    pub pool_addresses: BTreeSet<(IpAddr, String)>,
    /// The allocated node ports whose number is also a port of a load balancer or of an external
    /// IP.
    pub node_ports: BTreeSet<Port>,
}

/// The ports on which the node's DNS server listens at `dns_ip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsPorts {
    pub dns: u16,
    pub metrics: u16,
}

impl NodeProperties {
    pub fn own_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses
            .iter()
            .chain(self.other_addresses.keys())
            .copied()
    }

    pub(super) fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.contains(&ip) || self.other_addresses.contains_key(&ip)
    }

    /// Returns the address of the pod bridge on the endpoint's node, if the endpoint is at a node
    /// IP that is not routed through WireGuard.
    pub(super) fn bridge_address(&self, endpoint: &Endpoint) -> Option<IpAddr> {
        let node = endpoint.node_name.as_ref()?;
        let bridge_by_node_ip = self.bridge_addresses.get(node)?;
        let endpoint_ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
        bridge_by_node_ip.get(&endpoint_ip).copied()
    }

    /// Returns false if the endpoint is on one of the `unreachable_nodes`.
    pub(super) fn reaches(&self, endpoint: &Endpoint) -> bool {
        let node = endpoint.node_name.as_ref();
        node.is_none_or(|node| !self.unreachable_nodes.contains(node))
    }

    /// The address of this node's pod bridge, which is its pods' gateway.
    pub(super) fn gateway(&self, family: Family) -> Option<IpAddr> {
        self.pod_ranges?.of(family).map(crate::pods::ipam::gateway)
    }
}
