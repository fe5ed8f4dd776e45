//! The properties of this node and of the cluster's configuration that the Services' nftables rules
//! depend on.
//!
//! A machine has *listed* addresses, which are in its Node's status, and *unlisted* ones, such as
//! 127.0.0.1.
//!
//! Several fields keep a Service from taking a port that something else needs. `reserved.rs` and
//! `frontends.rs` apply them:
//!
//! | Field | Has the ports of | Denies them to |
//! |---|---|---|
//! | `reserved_ports` | SSH, Raft and the like | any Service, on any machine's address |
//! | `api_ports` | the API servers | the same, and to every external IP |
//! | `ports_denied_to_balancers` | programs, host ports | load balancers on listed addresses |
//! | `unlisted_addresses` | programs, host ports | load balancers on that address |
//! | `occupied.program_ports` | programs, host ports | external IPs on this machine |
//! | `occupied.ingress_ports` | the Ingress proxy | external IPs on this machine |
//! | `occupied.node_ports` | NodePort Services | other Services, on this machine |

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
    pub listed_addresses: Vec<IpAddr>,
    /// The ports that a program or a host port uses on `listed_addresses`. Only the ports that a
    /// load balancer or the Ingress proxy requests are included.
    pub ports_denied_to_balancers: BTreeSet<Port>,
    /// Maps each unlisted address to the ports that are denied to load balancers there. A load
    /// balancer that is served on `listed_addresses` is served on these addresses too.
    pub unlisted_addresses: BTreeMap<IpAddr, BTreeSet<Port>>,
    /// The ports, such as SSH's, that no Service gets on any node of the cluster, even while
    /// nothing listens on them.
    pub reserved_ports: BTreeSet<Port>,
    /// The ports of the API servers. No Service's external IP is served on these ports, because an
    /// API server may also be reached at addresses that this node does not know.
    pub api_ports: BTreeSet<Port>,
    pub occupied: Occupied,
    /// With WireGuard, the node IPs that it does not tunnel, by node name. Each IP maps to the
    /// address of that node's pod bridge, such as 192.0.2.2 to 10.42.2.1. Traffic for an endpoint
    /// at such an IP is sent to the bridge address instead, so that it is still encrypted.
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

/// The addresses and ports that are already taken, and that a Service's external IPs or load
/// balancer must therefore avoid. A change of them affects no other Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Occupied {
    /// The addresses of all Nodes and API servers.
    pub machine_ips: Arc<BTreeSet<IpAddr>>,
    /// The ports that a program or a host port uses on this machine's addresses.
    pub program_ports: BTreeSet<(IpAddr, Port)>,
    /// The ports that the Ingress proxy uses on this machine's addresses. An external IP gets such
    /// a port only if its Service claimed the port before the Ingresses existed.
    pub ingress_ports: BTreeSet<(IpAddr, Port)>,
    /// The addresses that load balancers got from the address pool, each with the load balancer's
    /// namespace. Other namespaces may not use them as external IPs.
    pub pool_addresses: BTreeSet<(IpAddr, String)>,
    /// The node ports that a load balancer or an external IP also requests as its port. The Service
    /// that has the node port keeps it.
    pub node_ports: BTreeSet<Port>,
}

/// The ports on which the node's DNS server listens at `dns_ip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsPorts {
    pub dns: u16,
    pub metrics: u16,
}

impl NodeProperties {
    /// Returns this machine's listed and unlisted addresses.
    pub fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.listed_addresses
            .iter()
            .chain(self.unlisted_addresses.keys())
            .copied()
    }

    pub(super) fn has_address(&self, ip: IpAddr) -> bool {
        self.listed_addresses.contains(&ip) || self.unlisted_addresses.contains_key(&ip)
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
