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
pub struct Machine {
    /// This node's name, which identifies local endpoints.
    pub node: String,
    /// The node's zone, for `trafficDistribution`.
    pub zone: Option<String>,
    /// The node's internal and external IPs. A load balancer that has no address from a pool is
    /// served on these.
    pub addresses: Vec<IpAddr>,
    /// The ports in use on `addresses`, which no load balancer gets.
    pub ports_in_use: BTreeSet<Port>,
    /// The machine's addresses that the Node does not list, including 127.0.0.1, each with its
    /// ports in use. The same load balancers are served on these too.
    pub other_addresses: BTreeMap<IpAddr, BTreeSet<Port>>,
    /// The ports, such as SSH's, that no Service gets on any machine of the cluster, even while
    /// nothing listens on them.
    pub reserved_ports: BTreeSet<Port>,
    /// The ports of the API servers. No external IP gets them, whatever its address, because an API
    /// server may also be reached at addresses that this node does not know.
    pub api_ports: BTreeSet<Port>,
    pub occupied: Occupied,
    /// For each node whose IP is not routed through WireGuard, the address of its pod bridge, which
    /// endpoints at that IP are reached at instead. It is empty without WireGuard.
    pub bridge_addresses: Arc<BridgeAddresses>,
    /// The nodes that no longer answer this node's probes.
    pub unreachable_nodes: Arc<BTreeSet<String>>,
    /// The node's pod ranges, once its bridge has the first address of each.
    pub pod_ranges: Option<Cidrs>,
    /// The ranges that cluster IPs are taken from.
    pub ranges: BTreeSet<IpNet>,
    /// The ranges of all pods of the cluster. Each of their IP families gets an nftables table.
    pub cluster_cidr: Cidrs,
    /// The cluster IP of the DNS Service. It is assigned to this machine, even if `serves_dns` is
    /// false.
    pub dns_ip: IpAddr,
    /// Whether the node runs its own DNS server. If not, the Service with `dns_ip` gets rules like
    /// any other.
    pub serves_dns: bool,
    pub dns_ports: DnsPorts,
    /// The node's API load balancer. It is the endpoint of `default/kubernetes` in place of the API
    /// servers, because their list may include one that has just died.
    pub api: SocketAddr,
    /// Whether pods' connections out of the cluster are masqueraded here. A CNI plugin decides that itself.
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
    /// The ports on this machine's addresses that a program or a host port uses.
    pub ports: BTreeSet<(IpAddr, Port)>,
    /// The ports on this machine's addresses that the Ingress proxy uses.
    pub ingress_ports: BTreeSet<(IpAddr, Port)>,
    /// Load balancers' addresses from the pool, each with a namespace that has it.
    pub pool_addresses: BTreeSet<(IpAddr, String)>,
    /// The node ports in use that a load balancer or an external IP also asks for.
    pub node_ports: BTreeSet<Port>,
}

/// Where the node's DNS server listens, on the DNS address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsPorts {
    pub dns: u16,
    pub metrics: u16,
}

impl Machine {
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
        let of_node = self.bridge_addresses.get(endpoint.node_name.as_ref()?)?;
        let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
        of_node.get(&ip).copied()
    }

    pub(super) fn reaches(&self, endpoint: &Endpoint) -> bool {
        let node = endpoint.node_name.as_ref();
        node.is_none_or(|node| !self.unreachable_nodes.contains(node))
    }

    /// The address of the pods' bridge.
    pub(super) fn gateway(&self, family: Family) -> Option<IpAddr> {
        self.pod_ranges?.of(family).map(crate::pods::ipam::gateway)
    }
}
