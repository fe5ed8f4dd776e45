//! The wanted state of our one nftables table, as data.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

/// The endpoints of each UDP destination. A node port has the address 0.0.0.0.
pub type UdpRoutes = BTreeMap<SocketAddrV4, BTreeSet<SocketAddrV4>>;

/// A set of client addresses remembered for session affinity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    /// How long an address is remembered, in seconds.
    pub timeout: u32,
}

/// Chains, maps and sets of the table `ip caravel`, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleSet {
    /// Regular chains: their rules in order.
    pub chains: BTreeMap<String, Vec<String>>,
    /// Elements of the verdict map `services`: `proto . address . port` -> verdict.
    pub services: BTreeMap<String, String>,
    /// Elements of the verdict map `nodeports`: `proto . port` -> verdict.
    pub nodeports: BTreeMap<String, String>,
    /// Elements of the verdict map `hostports`: `proto . address . port` -> verdict. Only the node's own addresses match.
    pub hostports: BTreeMap<String, String>,
    /// Elements of the verdict map `refused`: destinations that have no endpoint.
    pub refused: BTreeMap<String, String>,
    /// Elements of the verdict map `refusedports`: node ports that have no endpoint.
    pub refusedports: BTreeMap<String, String>,
    /// Elements of the verdict map `clusterips`: what reaches it was meant for a port that the Service lacks.
    pub clusterips: BTreeMap<String, String>,
    /// Where UDP flows may lead.
    pub udp: UdpRoutes,
    /// Sets for session affinity.
    pub sets: BTreeMap<String, Set>,
    /// The fixed part (declarations and base chains); differs only between configurations.
    pub base: String,
}

impl RuleSet {
    /// The verdict maps with their names, in a fixed order.
    pub(crate) fn maps(&self) -> [(&'static str, &BTreeMap<String, String>); 6] {
        [
            ("services", &self.services),
            ("hostports", &self.hostports),
            ("nodeports", &self.nodeports),
            ("refused", &self.refused),
            ("clusterips", &self.clusterips),
            ("refusedports", &self.refusedports),
        ]
    }
}

/// The table's frame: maps, base chains and the chains they use.
///
/// `cluster` is the range of all pods. Traffic that leaves it, that comes to a Service from outside it, or
/// that a pod sends to itself by way of a Service, is masqueraded (mark 0x4000), as upstream does.
/// Host ports on loopback need `route_localnet` on the bridge; the chain `martians` does the check that this disables.
/// `dns` is a local address, on which no host port or node port may take over the node's DNS server or API balancer.
pub(crate) fn base(
    cluster: &ipnet::Ipv4Net,
    services: &BTreeSet<ipnet::Ipv4Net>,
    dns: Ipv4Addr,
) -> String {
    // Dropped, not rejected: the Service may be new, and the client's next packet gets through.
    let drop = |range| {
        format!("add rule ip caravel refuse ip daddr {range} fib daddr type != local drop\n")
    };
    let unallocated: String = services.iter().map(drop).collect();
    format!(
        "\
add map ip caravel services {{ type inet_proto . ipv4_addr . inet_service : verdict; }}
add map ip caravel hostports {{ type inet_proto . ipv4_addr . inet_service : verdict; }}
add map ip caravel nodeports {{ type inet_proto . inet_service : verdict; }}
add map ip caravel refused {{ type inet_proto . ipv4_addr . inet_service : verdict; }}
add map ip caravel refusedports {{ type inet_proto . inet_service : verdict; }}
add map ip caravel clusterips {{ type ipv4_addr : verdict; }}
add chain ip caravel to-masquerade
add rule ip caravel to-masquerade meta mark set meta mark or 0x4000
add chain ip caravel no-endpoint
add rule ip caravel no-endpoint reject
add chain ip caravel dispatch
add rule ip caravel dispatch meta l4proto . ip daddr . th dport vmap @services
add rule ip caravel dispatch ip daddr {dns} return
add rule ip caravel dispatch fib daddr type local meta l4proto . ip daddr . th dport vmap @hostports
add rule ip caravel dispatch ip daddr != 127.0.0.0/8 fib daddr type local meta l4proto . th dport vmap @nodeports
add chain ip caravel martians {{ type filter hook prerouting priority raw; policy accept; }}
add rule ip caravel martians iif != lo ip saddr 127.0.0.0/8 drop
add rule ip caravel martians iif != lo ip daddr 127.0.0.0/8 drop
add chain ip caravel prerouting {{ type nat hook prerouting priority dstnat; policy accept; }}
add rule ip caravel prerouting jump dispatch
add chain ip caravel output {{ type nat hook output priority -110; policy accept; }}
add rule ip caravel output jump dispatch
add chain ip caravel postrouting {{ type nat hook postrouting priority srcnat; policy accept; }}
add rule ip caravel postrouting meta mark & 0x4000 == 0x4000 masquerade fully-random
add rule ip caravel postrouting ip saddr {cluster} ip daddr != {cluster} ip daddr != 224.0.0.0/4 fib saddr type != local masquerade fully-random
add rule ip caravel postrouting ip saddr 127.0.0.0/8 ip daddr {cluster} ct status dnat masquerade fully-random
add chain ip caravel refuse
add rule ip caravel refuse meta l4proto . ip daddr . th dport vmap @refused
add rule ip caravel refuse fib daddr type local meta l4proto . th dport vmap @refusedports
add rule ip caravel refuse ip daddr vmap @clusterips
{unallocated}add chain ip caravel forward {{ type filter hook forward priority filter - 10; policy accept; }}
add rule ip caravel forward ct state new jump refuse
add chain ip caravel input {{ type filter hook input priority filter - 10; policy accept; }}
add rule ip caravel input ct state new jump refuse
add chain ip caravel localout {{ type filter hook output priority filter - 10; policy accept; }}
add rule ip caravel localout ct state new jump refuse
"
    )
}
