//! Describes the VXLAN link to nodes on other network segments: its addressing, its overhead, and
//! the nftables rules that guard its UDP port. This module does no I/O.
//!
//! The link neither learns MAC addresses nor floods frames. Instead, each node's next hop and MAC
//! address are derived from its pod range, so every node can compute them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_net::{Cidrs, Family, number};

use crate::nftables::syntax::{Syntax as _, removal};
use crate::services::RuleDiff;

/// The name of the link, and of the nftables table that guards it.
pub const LINK: &str = "caravel-vxlan";
pub(crate) const VNI: u32 = 67;

/// This node's tunnel endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tunnel {
    /// The address that the other nodes send to.
    pub address: IpAddr,
    /// Whether `address` is assigned to one of this node's interfaces. It is not if the node is
    /// behind NAT.
    pub is_local: bool,
    pub port: u16,
}

/// Another node's tunnel endpoint, for one of its pod ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remote {
    pub next_hop: IpAddr,
    pub mac: [u8; 6],
    pub address: IpAddr,
}

impl Tunnel {
    /// The bytes that encapsulation adds: the outer IP, UDP and VXLAN headers, and the inner
    /// Ethernet header.
    pub fn overhead(&self) -> u32 {
        match self.address {
            IpAddr::V4(_) => 50,
            IpAddr::V6(_) => 70,
        }
    }
}

/// Returns four bytes that identify a node in a MAC address. They are taken from `address`, which
/// is in the node's pod range, and differ between the nodes of a cluster.
pub(crate) fn node_bytes(address: IpAddr) -> [u8; 4] {
    let shift = if address.is_ipv4() { 0 } else { 64 };
    ((number(address) >> shift) as u32).to_be_bytes()
}

pub(crate) fn mac(ranges: Cidrs) -> [u8; 6] {
    let [a, b, c, d] = node_bytes(ranges.primary().network());
    // The first byte marks a locally administered unicast address.
    [0x02, 0xcc, a, b, c, d]
}

/// Builds the nftables table that protects the VXLAN port. VXLAN has no authentication, and an
/// inner packet may have any source address. So the port accepts packets only from the other nodes.
///
/// A node also refuses to forward a pod's packet, or a DNATed packet, to the VXLAN port of another
/// node. Masquerading would give such a packet this node's source address, which the receiver
/// trusts.
pub fn guard(tunnel: Option<&Tunnel>, remotes: &BTreeSet<Remote>, bridge: &str) -> RuleDiff {
    let mut script = removal(&format!("inet {LINK}"));
    let Some(Tunnel {
        address,
        port,
        is_local,
    }) = tunnel.filter(|_| !remotes.is_empty())
    else {
        return RuleDiff { script };
    };
    // The nftables keywords of the IP family, such as `ip6` and `ipv6_addr`.
    let (ip, addr) = (Family::of(*address).ip(), Family::of(*address).addr());
    let nodes: BTreeSet<String> = remotes
        .iter()
        .map(|remote| remote.address.to_string())
        .collect();
    let nodes = Vec::from_iter(nodes).join(", ");
    let daddr_match = if *is_local {
        format!("{ip} daddr {address} ")
    } else {
        String::new()
    };
    script += &format!(
        "\
table inet {LINK} {{
  set nodes {{ type {addr}; elements = {{ {nodes} }}; }}
  chain input {{
    type filter hook input priority filter - 10;
    udp dport {port} ct status dnat drop
    udp dport {port} iifname != {{ \"{bridge}\", \"{LINK}\" }} {ip} saddr @nodes {daddr_match}accept
    udp dport {port} drop
  }}
  chain forward {{
    type filter hook forward priority filter - 10;
    udp dport {port} {ip} daddr @nodes iifname {{ \"{bridge}\", \"{LINK}\" }} drop
    udp dport {port} {ip} daddr @nodes ct status dnat drop
  }}
}}
"
    );
    RuleDiff { script }
}
