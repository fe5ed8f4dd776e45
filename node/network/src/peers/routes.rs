//! Plans the routes to other nodes' pods: directly to nodes on the same network segment, and
//! otherwise through the VXLAN tunnel. It does no I/O.
//!
//! Caravel's routes are marked with its protocol number. All other routes are left alone.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_net::node::{Path, Site};
use caravel_net::{Cidrs, Family};
use ipnet::IpNet;

use crate::peers::member::Member;
use crate::peers::tunnel::{Remote, mac};
use crate::pods::ipam::gateway;

/// Number that marks our routes in the kernel's table (`ip route show proto 67`).
pub const PROTOCOL: u8 = 67;

/// A node, with what is needed to route to its pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerNode {
    pub name: String,
    /// The node's pod CIDRs.
    pub ranges: Cidrs,
    /// The node's IPs, and the network segments that it is directly attached to.
    pub site: Site,
    /// The node's WireGuard key and port, if it has published them.
    pub wireguard: Option<Member>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub cidr: IpNet,
    pub via: IpAddr,
}

impl Route {
    /// Whether the route uses a tunnel, in which case the next hop is the other node's bridge
    /// address. That is the first address of the other node's pod range.
    pub fn is_tunnelled(&self) -> bool {
        self.via == gateway(self.cidr)
    }
}

#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct RoutePlan {
    pub routes: BTreeSet<Route>,
    /// The far ends of the routes that are tunnelled.
    pub remotes: BTreeSet<Remote>,
    /// The ranges of nodes that have no IP family in common with this node.
    pub unreachable: Vec<IpNet>,
    /// The ranges that were skipped because an earlier node's range contains them.
    pub overlapping: Vec<IpNet>,
}

/// Returns the pod ranges to route, each with its node.
///
/// A range must be inside the `cluster`'s range and must not overlap this node's range, so that no
/// node can redirect other traffic to itself. A peer is skipped if all its IPs are inside the
/// cluster's pod range.
///
/// A range that is inside an earlier peer's range is added to `overlapping` instead. A range that
/// contains an earlier peer's range is harmless, because the longest prefix wins.
pub(crate) fn routable_ranges<'a>(
    own: &PeerNode,
    peers: &'a [PeerNode],
    cluster: Cidrs,
    overlapping: &mut Vec<IpNet>,
) -> Vec<(&'a PeerNode, IpNet)> {
    let mut routable = Vec::new();
    let mut earlier_ranges = BTreeSet::new();
    for (peer, cidr) in
        (peers.iter()).flat_map(|node| node.ranges.iter().map(move |cidr| (node, cidr)))
    {
        let family = Family::of(cidr.addr());
        let is_disjoint = |other: IpNet| !other.contains(&cidr) && !cidr.contains(&other);
        // This is also false if this node has no pod range of that family.
        let is_apart_from_own = own.ranges.of(family).is_some_and(is_disjoint);
        let is_in_cluster = cluster.iter().any(|all| all.contains(&cidr));
        let has_only_pod_ips = peer.site.addresses.iter().all(|ip| cluster.contains(*ip));
        if !is_apart_from_own || !is_in_cluster || has_only_pod_ips {
            continue;
        }
        let is_in_earlier_range = std::iter::successors(Some(cidr), IpNet::supernet)
            .any(|outer| earlier_ranges.contains(&outer));
        if is_in_earlier_range {
            overlapping.push(cidr);
            continue;
        }
        earlier_ranges.insert(cidr);
        routable.push((peer, cidr));
    }
    routable
}

/// Plans the routes for a cluster without WireGuard.
pub fn plan(own: &PeerNode, peers: &[PeerNode], cluster: Cidrs) -> RoutePlan {
    let mut plan = RoutePlan::default();
    for (peer, cidr) in routable_ranges(own, peers, cluster, &mut plan.overlapping) {
        let via = match own.site.path_to(&peer.site, Family::of(cidr.addr())) {
            Some(Path::Direct(address)) => address,
            Some(Path::Tunnel(address)) => {
                let (next_hop, mac) = (gateway(cidr), mac(peer.ranges));
                plan.remotes.insert(Remote {
                    next_hop,
                    mac,
                    address,
                });
                next_hop
            }
            None => {
                plan.unreachable.push(cidr);
                continue;
            }
        };
        plan.routes.insert(Route { cidr, via });
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(ranges: &str, address: &str) -> PeerNode {
        let address: IpNet = address.parse().unwrap();
        let site = Site {
            addresses: vec![address.addr()],
            segments: Some(vec![address.trunc()]),
            always_tunnels: false,
        };
        let ranges = ranges.parse().unwrap();
        PeerNode {
            name: String::new(),
            ranges,
            site,
            wireguard: None,
        }
    }

    #[test]
    fn a_range_stays_with_the_node_that_had_it_first() {
        let own = node("10.42.1.0/24", "192.0.2.1/24");
        // Each case has the range of a later peer, and whether that range gets a route.
        for (later, is_routed) in [
            ("10.42.2.0/24", false),
            ("10.42.2.128/25", false),
            ("10.42.2.0/23", true),
        ] {
            let peers = [
                node("10.42.2.0/24", "192.0.2.2/24"),
                node(later, "192.0.2.3/24"),
            ];
            let plan = plan(&own, &peers, "10.42.0.0/16".parse().unwrap());
            assert_eq!(plan.routes.len(), 1 + usize::from(is_routed), "{later}");
            assert_eq!(plan.overlapping.is_empty(), is_routed, "{later}");
        }
    }

    #[test]
    fn a_peers_range_is_routed_only_inside_the_cluster_range_and_outside_our_own() {
        let own = node("10.42.1.0/24,fd00:0:0:1::/64", "192.0.2.1/24");
        let (near, far) = ("192.0.2.7/24", "198.51.100.7/24");
        // Columns: the peer's pod ranges, its address, and the expected next hops followed by the
        // remote ends of the tunnels.
        for (ranges, address, expected) in [
            ("10.42.2.0/24", near, "192.0.2.7"),
            ("10.42.2.0/24", far, "10.42.2.1 198.51.100.7"),
            (
                "10.42.2.0/24,fd00:0:0:2::/64",
                near,
                "192.0.2.7 fd00:0:0:2::1 192.0.2.7",
            ),
            // The peer's only address is inside the cluster's pod range.
            ("10.42.2.0/24", "10.42.2.9/24", ""),
            // These overlap this node's range.
            ("10.42.1.0/24", near, ""),
            ("10.42.1.128/25", near, ""),
            ("10.42.0.0/16", near, ""),
            ("0.0.0.0/0", near, ""),
            // This is outside the cluster's pod range.
            ("192.0.2.0/24", near, ""),
        ] {
            let cluster = "10.42.0.0/16,fd00::/56".parse().unwrap();
            let plan = plan(&own, &[node(ranges, address)], cluster);
            let hops = (plan.routes.iter().map(|route| route.via))
                .chain(plan.remotes.iter().map(|remote| remote.address));
            let found = Vec::from_iter(hops.map(|hop| hop.to_string())).join(" ");
            assert_eq!(found, expected, "{ranges} at {address}");
        }
    }
}
