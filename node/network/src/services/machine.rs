//! The properties of this node and of the cluster's configuration that the Services' rules depend
//! on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_net::{Cidrs, Family, Port};
use ipnet::IpNet;
use k8s_openapi::api::discovery::v1::Endpoint;

use crate::encryption::BridgeAddresses;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// This node's name, which identifies local endpoints.
    pub node: String,
    /// The node's zone, for `trafficDistribution`.
    pub zone: Option<String>,
    /// The node's internal and external IPs, on which it serves load balancers without an address
    /// pool.
    pub addresses: Vec<IpAddr>,
    /// The ports in use on `addresses`, which no load balancer gets.
    pub ports_in_use: BTreeSet<Port>,
    /// The machine's other addresses and 127.0.0.1, on which it also serves those load balancers,
    /// each with its ports in use.
    pub other_addresses: BTreeMap<IpAddr, BTreeSet<Port>>,
    /// No Service gets these ports on any machine of the cluster, even while they are closed.
    pub reserved_ports: BTreeSet<Port>,
    /// The ports of the API servers, which may also be reached at addresses that this node does not know.
    pub api_ports: BTreeSet<Port>,
    pub occupied: Occupied,
    /// The addresses to use in place of node IPs that WireGuard does not carry. Empty without
    /// WireGuard.
    pub bridge_addresses: Arc<BridgeAddresses>,
    /// The nodes that no longer answer this node's probes.
    pub unreachable_nodes: Arc<BTreeSet<String>>,
    /// The node's pod ranges, once its bridge has the first address of each.
    pub pod_ranges: Option<Cidrs>,
    /// The ranges that cluster IPs are taken from.
    pub ranges: BTreeSet<IpNet>,
    /// Ranges of all pods of the cluster. Each family has a table.
    pub cluster_cidr: Cidrs,
    /// Address of the DNS Service. It is local, also if this machine does not answer queries.
    pub dns_ip: IpAddr,
    /// If false, the Service with that address gets rules like any other.
    pub serves_dns: bool,
    pub dns_ports: DnsPorts,
    /// The node's API load balancer. It is the endpoint of `default/kubernetes` in place of the API
    /// servers, one of which may just have died.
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

    /// The address to dial instead, if the endpoint is at an internal IP that WireGuard does not carry to its node.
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
        self.pod_ranges?.of(family).map(crate::ipam::gateway)
    }
}
