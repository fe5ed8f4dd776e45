//! Computes this node's WireGuard peers and routes from the list of other nodes. It also builds the
//! *guard*, the nftables rules that drop unencrypted pod traffic. It does no I/O.
//!
//! WireGuard always carries the traffic to a peer's pods. It carries the traffic to the peer's
//! internal IP only if that IP is known to belong to the peer. If not, connections go to the peer's
//! *bridge address*, the first address of its pod range, so that they are still encrypted.

mod holders;
mod steering;

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use caravel_net::{Cidrs, Family};
use caravel_wireguard::{LINK, Peer, PublicKey};
use ipnet::IpNet;

use crate::nftables::syntax::{Syntax as _, removal};
use crate::peers::member::Member;
use crate::peers::routes::{self, PeerNode, Route, RoutePlan};
use crate::pods::ipam::gateway;
use crate::services::RuleDiff;

pub use holders::{Answers, Holders, holders};
pub(crate) use steering::MARK;
pub use steering::Users;

/// By node name: each internal IP that WireGuard does not carry, with the bridge address that
/// replaces it.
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
/// as a node earlier in the list. The API server normally refuses a duplicate key. `cluster` has
/// the cluster's pod ranges, and `holders` says which node has answered a probe at each IP.
///
/// For example, for a node with the IP 192.0.2.2 and the pod range 10.42.1.0/24:
///
/// ```text
/// the IP is      the peer's allowed IPs        bridge_addresses
/// carried        10.42.1.0/24, 192.0.2.2/32    no entry
/// not carried    10.42.1.0/24                  192.0.2.2 -> 10.42.1.1
/// ```
pub fn plan(
    own: &PeerNode,
    nodes: &[PeerNode],
    cluster: Cidrs,
    holders: &Holders,
) -> EncryptedPlan {
    let mut plan = EncryptedPlan::default();
    // This maps each WireGuard key to the index of its peer in `plan.peers`.
    let mut peer_indexes: HashMap<PublicKey, usize> = HashMap::new();
    let routable = routes::routable_ranges(own, nodes, cluster, &mut plan.routes.overlapping);
    // These are the IPs of `plan.node_ips`, each with the name of the node that it is carried to.
    let mut carried = BTreeSet::new();
    // A dual-stack node appears twice here, once for each pod range.
    for &(node, cidr) in &routable {
        // `member` has the node's WireGuard settings, such as its key.
        let Some(member) = &node.wireguard else {
            continue;
        };
        if let Entry::Vacant(new_key) = peer_indexes.entry(member.key) {
            new_key.insert(plan.peers.len());
            plan.peers.push(empty_peer(node, member));
        }
        let peer = &mut plan.peers[peer_indexes[&member.key]];
        // An earlier node has the same key.
        if peer.name != node.name {
            continue;
        }
        let via = gateway(cidr);
        plan.routes.routes.insert(Route { cidr, via });
        peer.allowed_ips.push(cidr);
        add_endpoints(peer, internal_ips(node, own, cluster), member, cluster);
        for ip in internal_ips(node, own, cluster) {
            if !Family::of(cidr.addr()).has(ip) || !belongs_to(ip, node, member, holders) {
                continue;
            }
            // If several nodes report the IP, only the first gets it.
            let is_first = plan.node_ips.insert(ip);
            if is_first {
                peer.allowed_ips.push(ip.into());
                carried.insert((node.name.as_str(), ip));
            }
        }
    }
    plan.bridge_addresses = bridge_addresses(&routable, &carried, cluster);
    plan
}

fn empty_peer(node: &PeerNode, member: &Member) -> Peer {
    Peer {
        name: node.name.clone(),
        key: member.key,
        endpoints: Vec::new(),
        allowed_ips: Vec::new(),
        is_server: member.is_server,
    }
}

/// The internal IPs at which `own` could reach `node`. An IP that both have is left out: a node
/// behind another NAT may have the same private address as this node.
fn internal_ips(node: &PeerNode, own: &PeerNode, cluster: Cidrs) -> impl Iterator<Item = IpAddr> {
    let addresses = node.site.addresses.iter().copied();
    addresses.filter(move |ip| !own.site.addresses.contains(ip) && is_machine_ip(*ip, cluster))
}

/// Lets WireGuard try to reach the peer at each of its internal and external IPs.
fn add_endpoints(
    peer: &mut Peer,
    internal: impl Iterator<Item = IpAddr>,
    member: &Member,
    cluster: Cidrs,
) {
    let external = member.external_ips.iter().copied();
    for ip in internal.chain(external.filter(|ip| is_machine_ip(*ip, cluster))) {
        let endpoint = SocketAddr::new(ip, member.port);
        if !peer.endpoints.contains(&endpoint) {
            peer.endpoints.push(endpoint);
        }
    }
}

/// Whether `ip` is known to belong to `node`, because the node has answered a WireGuard probe
/// there. If no node has answered there, `node` needs a label that marks its addresses as trusted.
fn belongs_to(ip: IpAddr, node: &PeerNode, member: &Member, holders: &Holders) -> bool {
    match holders.get(&ip) {
        Some(holder) => *holder == node.name,
        None => member.is_trusted,
    }
}

/// Maps each node's internal IP to its bridge address, unless `carried` has that node and IP.
fn bridge_addresses(
    routable: &[(&PeerNode, IpNet)],
    carried: &BTreeSet<(&str, IpAddr)>,
    cluster: Cidrs,
) -> BridgeAddresses {
    let mut by_node = BridgeAddresses::new();
    for &(node, cidr) in routable {
        let Some(ip) = Family::of(cidr.addr()).find(node.site.addresses.iter().copied()) else {
            continue;
        };
        if is_machine_ip(ip, cluster) && !carried.contains(&(node.name.as_str(), ip)) {
            let of_node = by_node.entry(node.name.clone()).or_default();
            of_node.insert(ip, gateway(cidr));
        }
    }
    by_node
}

/// Whether `ip` can be the address of another machine, rather than of a pod.
fn is_machine_ip(ip: IpAddr, cluster: Cidrs) -> bool {
    is_unicast(ip) && !cluster.contains(ip)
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
/// The table also maps WireGuard's `port` to itself. Only the first matching DNAT rule applies, so
/// this keeps a pod with that host port from capturing WireGuard's traffic.
///
/// On any link but the bridge, WireGuard and loopback, the three drop rules match:
///
/// 1. An arriving packet that claims to come from a pod.
/// 2. A leaving packet for a pod.
/// 3. A leaving packet from a pod to one of `node_ips`.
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
    use caravel_net::node::Site;
    use caravel_wireguard::PrivateKey;

    const TRUSTED: bool = true;
    const UNTRUSTED: bool = false;
    const NO_KEY: Option<PublicKey> = None;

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
        let own = node(0, "192.0.2.1", NO_KEY, UNTRUSTED);
        let holders = Holders::from([("192.0.2.2".parse().unwrap(), "1".to_owned())]);
        // Each case describes node 2. The last column says whether its address is replaced.
        // It is replaced unless node 2 has a key, is trusted, and shares the address with no node.
        for (case, address, second_key, is_trusted, is_replaced) in [
            ("behind NAT", "10.0.0.2", key(), UNTRUSTED, true),
            ("trusted", "10.0.0.2", key(), TRUSTED, false),
            ("no key", "10.0.0.2", NO_KEY, TRUSTED, true),
            ("another's address", "192.0.2.2", key(), TRUSTED, true),
            ("this node's address", "192.0.2.1", key(), TRUSTED, true),
        ] {
            let nodes = [
                node(1, "192.0.2.2", key(), UNTRUSTED),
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
        let first_key = PrivateKey::generate().public();
        let second_key = PrivateKey::generate().public();
        let own = node(0, "192.0.2.1", NO_KEY, UNTRUSTED);
        let holders = Holders::from([("192.0.2.2".parse().unwrap(), "1".to_owned())]);
        // Each case has a second node, and the allowed IPs that it adds to those of node 1.
        let first = "1: 10.42.1.0/24 192.0.2.2/32";
        #[rustfmt::skip] // a table
        let cases = [
            ("no key", node(2, "192.0.2.3", NO_KEY, UNTRUSTED), ""),
            ("another's key", node(2, "192.0.2.3", Some(first_key), UNTRUSTED), ""),
            ("an address without a holder", node(2, "198.51.100.1", Some(second_key), UNTRUSTED), ", 2: 10.42.2.0/24"),
            ("another's address", node(2, "192.0.2.2", Some(second_key), UNTRUSTED), ", 2: 10.42.2.0/24"),
            ("trusted", node(2, "10.0.0.2", Some(second_key), TRUSTED), ", 2: 10.42.2.0/24 10.0.0.2/32"),
            ("trusted, this node's address", node(2, "192.0.2.1", Some(second_key), TRUSTED), ", 2: 10.42.2.0/24"),
            ("trusted, link-local", node(2, "169.254.0.9", Some(second_key), TRUSTED), ", 2: 10.42.2.0/24"),
            ("another's range", node(1, "192.0.2.3", Some(second_key), TRUSTED), ""),
        ];
        for (case, second, expected) in cases {
            let nodes = [node(1, "192.0.2.2", Some(first_key), UNTRUSTED), second];
            let plan = plan(&own, &nodes, "10.42.0.0/16".parse().unwrap(), &holders);
            let line = |peer: &Peer| {
                let ranges = Vec::from_iter(peer.allowed_ips.iter().map(ToString::to_string));
                format!("{}: {}", peer.name, ranges.join(" "))
            };
            let found = Vec::from_iter(plan.peers.iter().map(line)).join(", ");
            assert_eq!(found, format!("{first}{expected}"), "{case}");
            // Each allowed pod range, and nothing else, has a route.
            assert_eq!(
                plan.routes.routes.len(),
                found.matches("/24").count(),
                "{case}"
            );
        }
    }
}
