//! Builds the nftables rules that route a connection to another node's IP through WireGuard if the
//! connection is made for a workload (ADR 80). There are two such cases: a Service's DNAT chose the
//! node's IP, or the Ingress proxy opened the connection. This module does no I/O.
//!
//! No other traffic of the machine may match. A node needs the API servers to repair a broken
//! WireGuard setup, so its own connections must not depend on WireGuard.

use caravel_net::{Cidrs, Family};

use crate::nftables::syntax::Syntax as _;

/// The bit of the packet mark that selects WireGuard's routing table.
pub(crate) const MARK: u32 = 0x80;

/// The user IDs of the Ingress proxy and the API load balancer, by which the rules recognize their
/// connections. An ID is `None` if that process has no user of its own.
#[derive(Clone, Copy)]
pub struct Users {
    pub ingress: Option<u32>,
    /// The API load balancer never uses WireGuard. It needs an explicit exemption, because the
    /// node's `server` setting may name a Service's address.
    pub balancer: Option<u32>,
}

/// Returns rules to add to `table`, the table that drops unencrypted pod traffic. The table already
/// has the chain `leaving`, and the sets `nodes-ip` and `nodes-ip6` with the nodes' IPs.
/// `pod_cidrs` are the ranges of all pods of the cluster. `allowed_links` is the nftables set of
/// links on which clear text is allowed.
///
/// A packet for a node's IP passes these chains:
///
/// 1. `forwarded` or `sent` jumps to `steer`. Their priorities place them after the Services' DNAT.
/// 2. `steer` sets [`MARK`], which makes the kernel route the packet to WireGuard. It has a rule
///    for the first packet of a Service's connection, one for that of the Ingress proxy's
///    connection, and one for all later packets.
/// 3. `leaving` drops a marked packet that is about to leave on a link outside `allowed_links`.
/// 4. `source` masquerades the connection to the address of this node's pod bridge, so that the
///    reply passes through WireGuard too. Its priority places it after the Services' masquerading.
pub(super) fn rules(table: &str, pod_cidrs: Cidrs, allowed_links: &str, users: Users) -> String {
    let set_mark = format!("meta mark set meta mark or {MARK:#x}");
    let is_marked = format!("meta mark & {MARK:#x} != 0");
    // This `steer` rule matches a Service's connection. The Service rules set the bit 0x4000 to
    // have a packet masqueraded, as for any client outside the pod range. A pod's packets need no
    // mark, because their source address already selects WireGuard's routing table.
    let mut script = format!(
        "\
add chain {table} steer
add chain {table} forwarded {{ type filter hook prerouting priority dstnat + 20; }}
add chain {table} sent {{ type route hook output priority -80; }}
add chain {table} source {{ type nat hook postrouting priority srcnat + 10; }}
add rule {table} steer ct status dnat meta mark & 0x4000 != 0 {set_mark}
"
    );
    if let Some(user_id) = users.balancer {
        script += &format!("add rule {table} sent meta skuid {user_id} return\n");
    }
    if let Some(user_id) = users.ingress {
        // This `steer` rule matches the Ingress proxy's connection. It matches only TCP: a UDP
        // packet of the kernel's WireGuard can keep the socket, and so the user ID, of the packet
        // that it encapsulates.
        script += &format!(
            "add rule {table} steer ct state new meta l4proto tcp meta skuid {user_id} {set_mark}\n"
        );
    }
    for pod_cidr in pod_cidrs.iter().map(|pod_cidr| pod_cidr.trunc()) {
        let ip_keyword = Family::of(pod_cidr.addr()).ip();
        let is_to_node = format!("{ip_keyword} daddr @nodes-{ip_keyword}");
        // This `steer` rule matches the later packets. After masquerading, their replies go to the
        // bridge's address, which is in `pod_cidr`. So a connection keeps its first path.
        script += &format!(
            "\
add rule {table} forwarded {is_to_node} ct direction original jump steer
add rule {table} sent {is_to_node} ct direction original jump steer
add rule {table} steer ct reply {ip_keyword} daddr {pod_cidr} {set_mark}
add rule {table} leaving {is_to_node} {is_marked} oifname != {allowed_links} counter drop
add rule {table} source {is_to_node} {is_marked} masquerade fully-random
"
        );
    }
    script
}
