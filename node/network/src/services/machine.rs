//! What the Services' rules depend on of this node and of the cluster's configuration.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use caravel_net::{Cidrs, Port};
use ipnet::IpNet;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// This node, for endpoints and policies that are local.
    pub node: String,
    /// Its zone, for Services that prefer endpoints nearby.
    pub zone: Option<String>,
    /// Its internal and external addresses, on which it serves load balancers without a pool.
    pub addresses: Vec<IpAddr>,
    /// No load balancer gets these ports on those addresses.
    pub ports_in_use: BTreeSet<Port>,
    /// The ranges that cluster IPs are taken from.
    pub ranges: BTreeSet<IpNet>,
    /// Ranges of all pods of the cluster. Each family has a table.
    pub cluster_cidr: Cidrs,
    /// Address of the DNS Service, which this machine answers itself and never translates.
    pub dns_ip: IpAddr,
    /// This machine's own way to the API servers, behind `default/kubernetes` instead of the servers themselves, of which one may
    /// just have died.
    pub api: SocketAddr,
}
