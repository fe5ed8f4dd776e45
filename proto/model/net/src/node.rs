//! Reads a node's addresses, pod CIDRs and network annotations from its Node. The node writes most
//! of these itself and is not trusted, so every list has a length limit.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use crate::cidrs::Cidrs;
use crate::family::Family;
use crate::port::Port;

/// An annotation with the node's *segments*: the CIDRs that it reaches without a router. It is
/// absent on nodes of a release without VXLAN.
pub const SEGMENTS: &str = "network.caravel.io/segments";
/// An annotation that is `always` if the node uses VXLAN even within its segments, and `never` if
/// it does not use VXLAN.
pub const OVERLAY: &str = "network.caravel.io/overlay";
/// An annotation that lists the ports on which the node cannot serve a load balancer or Ingresses,
/// because another program or a pod's `hostPort` already uses them.
pub const PORTS_IN_USE: &str = "network.caravel.io/ports-in-use";
/// An annotation with the mode of the pod network, `chained` or `cni`. Only a node that calls CNI
/// plugins has it.
pub const POD_NETWORK: &str = "network.caravel.io/pod-network";
/// An annotation with the IP family in which cluster DNS listens on the node's bridge address. It
/// is absent on nodes of release 0.3.0.
pub const SERVES_DNS: &str = "network.caravel.io/serves-dns";
/// The annotations with the node's WireGuard public key and UDP port. They are set while pod
/// traffic is encrypted.
pub const WIREGUARD_KEY: &str = "network.caravel.io/wireguard-key";
pub const WIREGUARD_PORT: &str = "network.caravel.io/wireguard-port";
/// An annotation that sets the encryption of pod traffic to `wireguard` or `none` (ADR 66). It is
/// on the ServiceCIDR `kubernetes`, because every node watches that object.
pub const POD_ENCRYPTION: &str = "network.caravel.io/pod-encryption";

/// An annotation with the comma-separated addresses of a node that has a cloud provider. The cloud
/// controller manager checks them.
pub const PROVIDED_NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// An annotation that shows which of several nodes with overlapping pod CIDRs had its CIDR first
/// (ADR 42). Admission gives a newcomer a higher *rank* than the nodes it overlaps. The default
/// rank is 0.
pub const POD_CIDR_RANK: &str = "network.caravel.io/pod-cidr-rank";

/// This key is `true` on a Node that exchanges images with its peers. On the ServiceCIDR
/// `kubernetes`, the same key turns that exchange on for all nodes.
pub const EMBEDDED_REGISTRY: &str = "images.caravel.io/embedded-registry";

/// The ports of cluster DNS, as its clients see them.
pub const DNS_PORT: u16 = 53;
pub const DNS_METRICS_PORT: u16 = 9153;
/// The TCP port at which a node answers its peers' probes with a reset (ADR 89). It is the port of the discard protocol.
pub const PROBE_PORT: u16 = 9;

pub const MAX_SEGMENTS: usize = 16;
pub const MAX_PORTS: usize = 1024;

const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

fn annotation<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    Some(node.metadata.annotations.as_ref()?.get(key)?)
}

pub fn segments(node: &Node) -> Option<Vec<IpNet>> {
    let written = annotation(node, SEGMENTS)?.split(',').take(MAX_SEGMENTS);
    Some(written.filter_map(|cidr| cidr.parse().ok()).collect())
}

pub fn ports_in_use(node: &Node) -> BTreeSet<Port> {
    let written = annotation(node, PORTS_IN_USE).unwrap_or_default();
    (written.split(',').take(MAX_PORTS).filter_map(Port::parse)).collect()
}

/// Whether the node opts out of load balancers.
pub fn is_excluded(node: &Node) -> bool {
    (node.metadata.labels.as_ref()).is_some_and(|all| all.contains_key(EXCLUDED))
}

/// An annotation on a Node that `caravel migrate` has imported. Its value is the version of the
/// kubelet that ran the node before.
pub const MIGRATED_KUBELET: &str = "caravel.io/migrated-kubelet";

/// Whether the status of an imported Node is still the one that its old kubelet wrote. The node's
/// pods may then be running, although the node sends no heartbeats.
pub fn is_unmigrated(node: &Node) -> bool {
    let annotations = node.metadata.annotations.as_ref();
    let old = annotations.and_then(|all| all.get(MIGRATED_KUBELET));
    let status = node.status.as_ref();
    let info = status.and_then(|status| status.node_info.as_ref());
    old.is_some_and(|old| info.is_none_or(|info| info.kubelet_version == *old))
}

/// Whether the node runs Caravel, and not a stock kubelet. Every release of Caravel has `+caravel`
/// in its version. A Node that has reported no version yet, or that waits for its migration, counts
/// as Caravel's.
///
/// The node reports its version itself, and could lie. So use the result only to choose a protocol
/// or the advice in a message, and never to grant a permission.
pub fn is_caravel(node: &Node) -> bool {
    let status = node.status.as_ref();
    let info = status.and_then(|status| status.node_info.as_ref());
    let version = info.map_or("", |info| &info.kubelet_version);
    version.is_empty() || version.contains("+caravel") || is_unmigrated(node)
}

pub fn is_ready(node: &Node) -> bool {
    let conditions = node
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    (conditions.into_iter())
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Returns the node's first address of the type `kind`, such as `InternalIP`, in each IP family.
/// IPv4 comes before IPv6.
pub fn addresses(node: &Node, kind: &str) -> Vec<IpAddr> {
    let first = |family: Family| {
        let all = node
            .status
            .iter()
            .flat_map(|status| &status.addresses)
            .flatten();
        let of_kind = all.filter(|entry| entry.type_ == kind);
        family.find(of_kind.filter_map(|entry| entry.address.parse().ok()))
    };
    Family::BOTH.into_iter().filter_map(first).collect()
}

/// Where clients outside the cluster reach the node.
pub fn public_address(node: &Node, family: Family) -> Option<IpAddr> {
    let of_kind = |kind| family.find(addresses(node, kind));
    of_kind("ExternalIP").or_else(|| of_kind("InternalIP"))
}

pub fn pod_ranges(node: &Node) -> Option<Cidrs> {
    let spec = node.spec.as_ref()?;
    let written = match spec.pod_cidrs.as_deref() {
        None | Some([]) => spec.pod_cidr.as_slice(),
        Some(all) => all,
    };
    let ranges = written.iter().filter_map(|cidr| cidr.parse::<IpNet>().ok());
    Cidrs::new(&Vec::from_iter(ranges.map(|range| range.trunc()))).ok()
}

/// Of nodes whose pod CIDRs overlap, the one with the lowest rank had its CIDR first.
pub fn pod_range_rank(node: &Node) -> u32 {
    annotation(node, POD_CIDR_RANK)
        .and_then(|rank| rank.parse().ok())
        .unwrap_or(0)
}

/// The address at which the node serves cluster DNS, as an endpoint of the Service `kube-dns`. It
/// is the first address of its pod CIDR.
pub fn dns_address(node: &Node, family: Family) -> Option<IpAddr> {
    let range = pod_ranges(node)?.of(family)?;
    (annotation(node, SERVES_DNS)? == family.name()).then(|| crate::nth(range, 1))
}

/// The facts about a node that decide how it reaches another node's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    pub addresses: Vec<IpAddr>,
    /// `None` for a node that has no VXLAN.
    pub segments: Option<Vec<IpNet>>,
    pub always_tunnels: bool,
}

/// How packets get to another node's pods, with that node's address: routed directly, or through a
/// VXLAN tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Path {
    Direct(IpAddr),
    Tunnel(IpAddr),
}

impl Site {
    pub fn of(node: &Node) -> Self {
        Self {
            addresses: addresses(node, "InternalIP"),
            segments: segments(node).filter(|_| annotation(node, OVERLAY) != Some("never")),
            always_tunnels: annotation(node, OVERLAY) == Some("always"),
        }
    }

    /// The address at which the node's VXLAN tunnels end. IPv4 is preferred, because it sorts
    /// first.
    pub fn tunnel_address(&self) -> Option<IpAddr> {
        self.addresses.iter().min().copied()
    }

    /// The path for pod traffic of one family. The result is symmetric: both nodes choose the same
    /// kind of path, or none.
    pub fn path_to(&self, peer: &Self, family: Family) -> Option<Path> {
        let address = |site: &Self| family.find(site.addresses.iter().copied());
        if self.segments.is_none() || peer.segments.is_none() {
            return address(peer).map(Path::Direct);
        }
        let reaches_directly = |from: &Self, to: &Self| {
            let mut segments = from.segments.iter().flatten();
            !from.always_tunnels
                && address(to).is_some_and(|to| segments.any(|segment| segment.contains(&to)))
        };
        if reaches_directly(self, peer) && reaches_directly(peer, self) {
            return address(peer).map(Path::Direct);
        }
        let (own, other) = self.tunnel_address().zip(peer.tunnel_address())?;
        (own.is_ipv4() == other.is_ipv4()).then_some(Path::Tunnel(other))
    }
}

/// Detects a second machine with the same node name. Returns an address of the machine that last
/// wrote this Node's status, or `None` if that machine has one of `addresses` or this `boot_id`.
pub fn other_machine(node: &Node, addresses: &[IpAddr], boot_id: &str) -> Option<IpAddr> {
    let status = node.status.as_ref()?;
    let reported = status.addresses.iter().flatten();
    let reported: Vec<IpAddr> = reported
        .filter_map(|entry| entry.address.parse().ok())
        .collect();
    let is_same = status.node_info.as_ref()?.boot_id == boot_id
        || addresses.iter().any(|address| reported.contains(address));
    reported.first().copied().filter(|_| !is_same)
}

/// Whether the node sends heartbeats, Ready or not.
pub fn is_alive(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| &status.conditions);
    conditions
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status != "Unknown")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a list of words. An IP address is an address of the node, and a CIDR is a segment.
    /// `old` means that the node has no VXLAN, and `always` means that it always uses the tunnel.
    fn site(text: &str) -> Site {
        let words = || text.split(' ');
        let segments = words().filter_map(|word| word.parse().ok()).collect();
        Site {
            addresses: words().filter_map(|word| word.parse().ok()).collect(),
            segments: (!text.contains("old")).then_some(segments),
            always_tunnels: text.contains("always"),
        }
    }

    #[test]
    fn both_nodes_choose_the_same_path() {
        let own = site("10.0.0.1 fd00::1 10.0.0.0/24 fd00::/64");
        for (peer, family, expected) in [
            ("10.0.0.2 10.0.0.0/24", Family::V4, "Some(Direct(10.0.0.2))"),
            ("10.0.1.2 10.0.1.0/24", Family::V4, "Some(Tunnel(10.0.1.2))"),
            // A direct path needs each node's address to be in a segment of the other node.
            ("10.0.1.2 10.0.0.0/16", Family::V4, "Some(Tunnel(10.0.1.2))"),
            ("10.0.0.2", Family::V4, "Some(Tunnel(10.0.0.2))"),
            (
                "10.0.0.2 10.0.0.0/24 always",
                Family::V4,
                "Some(Tunnel(10.0.0.2))",
            ),
            ("10.0.1.2 old", Family::V4, "Some(Direct(10.0.1.2))"),
            ("10.0.0.2 10.0.0.0/24", Family::V6, "Some(Tunnel(10.0.0.2))"),
            ("fd00::2 fd00::/64", Family::V6, "Some(Direct(fd00::2))"),
            // No tunnel is possible, because one end would be IPv4 and the other IPv6.
            ("fd01::2 fd01::/64", Family::V6, "None"),
        ] {
            let (there, back) = (
                own.path_to(&site(peer), family),
                site(peer).path_to(&own, family),
            );
            assert_eq!(format!("{there:?}"), expected, "{peer}");
            let kind = |path: Option<Path>| path.as_ref().map(std::mem::discriminant);
            assert_eq!(kind(there), kind(back), "{peer}");
        }
    }

    #[test]
    fn the_version_tells_a_caravel_node_from_a_stock_kubelet() {
        // Columns: the reported version, the version before a migration, and the expected result.
        for (version, migrated, expected) in [
            ("v1.37.0+caravel-0.1.0", "", true),
            ("", "", true),
            ("v1.34.3", "", false),
            ("v1.34.3+k3s1", "", false),
            ("v1.34.3+k3s1", "v1.34.3+k3s1", true),
        ] {
            let mut node = Node::default();
            let annotation = (MIGRATED_KUBELET.to_owned(), migrated.to_owned());
            node.metadata.annotations = Some([annotation].into());
            let info = node
                .status
                .get_or_insert_default()
                .node_info
                .get_or_insert_default();
            version.clone_into(&mut info.kubelet_version);
            assert_eq!(is_caravel(&node), expected, "{version}");
        }
    }
}
