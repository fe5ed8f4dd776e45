//! Computes this node's WireGuard peers and routes from the list of other nodes. It also builds the
//! *guard*, the nftables rules that drop unencrypted pod traffic. It does no I/O.
//!
//! WireGuard always carries the traffic to a peer's pod range. It *carries* the peer's internal IP
//! too only if the peer is that IP's *holder*: the node that has answered a WireGuard probe at the
//! IP. If an IP has no holder, the peer must instead have a label that marks its addresses as
//! trusted.
//!
//! If an internal IP is not carried, connections use the node's *bridge address* instead. That is
//! the first address of the node's pod range, and is always reachable through WireGuard.

mod holders;
mod steering;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use caravel_net::{Cidrs, Family};
use caravel_wireguard::{LINK, Peer};

use crate::nftables::syntax::{Syntax as _, removal};
use crate::peers::routes::{self, PeerNode, Route, RoutePlan};
use crate::pods::ipam::gateway;
use crate::services::RuleDiff;

pub use holders::{Answers, Holders, holders};
pub(crate) use steering::MARK;
pub use steering::Users;

/// For each node by name, maps every internal IP that WireGuard does not carry to the bridge
/// address to connect to instead.
pub type BridgeAddresses = BTreeMap<String, BTreeMap<IpAddr, IpAddr>>;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct EncryptedPlan {
    pub routes: RoutePlan,
    pub peers: Vec<Peer>,
    /// The other nodes' own addresses that pods reach through WireGuard.
    pub node_ips: BTreeSet<IpAddr>,
    pub bridge_addresses: BridgeAddresses,
}

/// Computes the peers and routes. A node gets neither if it has no key, or if it has the same key
/// as a node earlier in the list. The API server normally refuses a duplicate key.
pub fn plan(
    own: &PeerNode,
    nodes: &[PeerNode],
    cluster: Cidrs,
    holders: &Holders,
) -> EncryptedPlan {
    let (mut plan, mut positions) = (EncryptedPlan::default(), HashMap::new());
    let is_machine_ip = |ip: &IpAddr| is_unicast(*ip) && !cluster.contains(*ip);
    let routable = routes::routable_ranges(own, nodes, cluster, &mut plan.routes.overlapping);
    let mut carried = BTreeSet::new();
    for &(node, cidr) in &routable {
        let Some(member) = &node.wireguard else {
            continue;
        };
        let position = *positions.entry(member.key).or_insert(plan.peers.len());
        if position == plan.peers.len() {
            plan.peers.push(Peer {
                name: node.name.clone(),
                key: member.key,
                endpoints: Vec::new(),
                allowed_ips: Vec::new(),
                is_server: member.is_server,
            });
        }
        let peer = &mut plan.peers[position];
        if peer.name != node.name {
            continue;
        }
        let via = gateway(cidr);
        plan.routes.routes.insert(Route { cidr, via });
        peer.allowed_ips.push(cidr);
        // A node behind another NAT may have the same private address as this node.
        let internal = node
            .site
            .addresses
            .iter()
            .filter(|ip| !own.site.addresses.contains(ip));
        for ip in internal
            .clone()
            .chain(&member.external_ips)
            .copied()
            .filter(is_machine_ip)
        {
            let endpoint = SocketAddr::new(ip, member.port);
            if !peer.endpoints.contains(&endpoint) {
                peer.endpoints.push(endpoint);
            }
        }
        for ip in internal.copied().filter(is_machine_ip) {
            let is_its_own = holders
                .get(&ip)
                .map_or(member.is_trusted, |name| *name == node.name);
            if is_its_own && Family::of(cidr.addr()).has(ip) && plan.node_ips.insert(ip) {
                peer.allowed_ips.push(ip.into());
                carried.insert((&node.name, ip));
            }
        }
    }
    for (node, cidr) in routable {
        let internal = Family::of(cidr.addr()).find(node.site.addresses.iter().copied());
        if let Some(ip) =
            internal.filter(|ip| is_machine_ip(ip) && !carried.contains(&(&node.name, *ip)))
        {
            let of_node = plan.bridge_addresses.entry(node.name.clone()).or_default();
            of_node.insert(ip, gateway(cidr));
        }
    }
    plan
}

/// Whether another machine can have this address.
pub fn is_unicast(ip: IpAddr) -> bool {
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
    };
    !(is_special || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
}

/// Builds the nftables table that drops pod traffic outside WireGuard. Without the table, a packet
/// for another node's pod would take the default route whenever the route to that node is missing.
///
/// The table also DNATs WireGuard's `port` to the same port. That rule comes before all other DNAT
/// rules, so no pod's host port can capture WireGuard's traffic.
pub fn guard(
    cluster: Cidrs,
    bridge: &str,
    port: u16,
    node_ips: &BTreeSet<IpAddr>,
    users: Users,
) -> RuleDiff {
    let allowed_links = format!("{{ \"{bridge}\", \"{LINK}\", \"lo\" }}");
    let table = format!("inet {LINK}");
    let mut script = removal(&table)
        + &format!(
            "\
add table {table}
add chain {table} arriving {{ type filter hook prerouting priority raw; }}
add chain {table} leaving {{ type filter hook postrouting priority srcnat - 10; }}
add chain {table} port {{ type nat hook prerouting priority dstnat - 10; }}
add rule {table} port udp dport {port} fib daddr type local dnat to :{port}
"
        );
    for range in cluster.iter().map(|range| range.trunc()) {
        let family = Family::of(range.addr());
        // These are nftables keywords, such as `ip6` and `ipv6_addr`.
        let (ip, addr) = (family.ip(), family.addr());
        script += &format!(
            "\
add set {table} nodes-{ip} {{ type {addr}; }}
add rule {table} arriving {ip} saddr {range} iifname != {allowed_links} counter drop
add rule {table} leaving {ip} daddr {range} oifname != {allowed_links} counter drop
add rule {table} leaving {ip} saddr {range} {ip} daddr @nodes-{ip} oifname != {allowed_links} counter drop
"
        );
        let nodes = node_ips.iter().filter(|node_ip| family.has(**node_ip));
        let nodes = Vec::from_iter(nodes.map(IpAddr::to_string)).join(", ");
        if !nodes.is_empty() {
            script += &format!("add element {table} nodes-{ip} {{ {nodes} }}\n");
        }
    }
    // Add the rules that route the connections of Services and the Ingress proxy to other nodes'
    // IPs through WireGuard. `users` has the user IDs by which those rules recognize processes.
    script += &steering::rules(&table, cluster, &allowed_links, users);
    RuleDiff { script }
}

/// Builds the script that removes the table of [`guard`].
pub fn no_guard() -> RuleDiff {
    let script = removal(&format!("inet {LINK}"));
    RuleDiff { script }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::member::Member;
    use caravel_net::node::Site;
    use caravel_wireguard::{PrivateKey, PublicKey};

    fn node(number: u8, address: &str, key: Option<PublicKey>, is_trusted: bool) -> PeerNode {
        PeerNode {
            name: number.to_string(),
            ranges: format!("10.42.{number}.0/24").parse().unwrap(),
            site: Site {
                addresses: vec![address.parse().unwrap()],
                ..Site::default()
            },
            wireguard: key.map(|key| Member {
                key,
                port: 1,
                external_ips: Vec::new(),
                is_server: false,
                is_trusted,
            }),
        }
    }

    #[test]
    fn an_address_that_is_not_carried_is_replaced_by_the_bridge_address() {
        let key = || Some(PrivateKey::generate().public());
        let own = node(0, "192.0.2.1", None, false);
        let holders = Holders::from([("192.0.2.2".parse().unwrap(), "1".to_owned())]);
        for (case, address, second_key, is_trusted, is_replaced) in [
            ("behind NAT", "10.0.0.2", key(), false, true),
            ("trusted", "10.0.0.2", key(), true, false),
            ("no key", "10.0.0.2", None, true, true),
            ("another's address", "192.0.2.2", key(), true, true),
            ("this node's address", "192.0.2.1", key(), true, true),
        ] {
            let nodes = [
                node(1, "192.0.2.2", key(), false),
                node(2, address, second_key, is_trusted),
            ];
            let plan = plan(&own, &nodes, "10.42.0.0/16".parse().unwrap(), &holders);
            let pair = (address.parse().unwrap(), "10.42.2.1".parse().unwrap());
            let expected = is_replaced.then(|| ("2".to_owned(), BTreeMap::from([pair])));
            assert_eq!(
                plan.bridge_addresses,
                BridgeAddresses::from_iter(expected),
                "{case}"
            );
        }
    }

    #[test]
    fn a_peer_is_allowed_only_its_own_range_and_addresses() {
        let [first_key, second_key] = [(); 2].map(|()| PrivateKey::generate().public());
        let own = node(0, "192.0.2.1", None, false);
        let holders = Holders::from([("192.0.2.2".parse().unwrap(), "1".to_owned())]);
        // Each case has a second node, and the allowed IPs that it adds to those of node 1.
        let first = "1: 10.42.1.0/24 192.0.2.2/32";
        #[rustfmt::skip] // a table
        let cases = [
            ("no key", node(2, "192.0.2.3", None, false), ""),
            ("another's key", node(2, "192.0.2.3", Some(first_key), false), ""),
            ("an address without a holder", node(2, "198.51.100.1", Some(second_key), false), ", 2: 10.42.2.0/24"),
            ("another's address", node(2, "192.0.2.2", Some(second_key), false), ", 2: 10.42.2.0/24"),
            ("trusted", node(2, "10.0.0.2", Some(second_key), true), ", 2: 10.42.2.0/24 10.0.0.2/32"),
            ("trusted, this node's address", node(2, "192.0.2.1", Some(second_key), true), ", 2: 10.42.2.0/24"),
            ("trusted, link-local", node(2, "169.254.0.9", Some(second_key), true), ", 2: 10.42.2.0/24"),
            ("another's range", node(1, "192.0.2.3", Some(second_key), true), ""),
        ];
        for (case, second, expected) in cases {
            let nodes = [node(1, "192.0.2.2", Some(first_key), false), second];
            let plan = plan(&own, &nodes, "10.42.0.0/16".parse().unwrap(), &holders);
            let line = |peer: &Peer| {
                let ranges = Vec::from_iter(peer.allowed_ips.iter().map(ToString::to_string));
                format!("{}: {}", peer.name, ranges.join(" "))
            };
            let found = Vec::from_iter(plan.peers.iter().map(line)).join(", ");
            assert_eq!(found, format!("{first}{expected}"), "{case}");
            assert_eq!(
                plan.routes.routes.len(),
                found.matches("/24").count(),
                "{case}"
            );
        }
    }
}
