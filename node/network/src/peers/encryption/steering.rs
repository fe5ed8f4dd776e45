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
/// `allowed_links` is the nftables set of links on which clear text is allowed.
///
/// A packet for a node's IP passes these chains:
///
/// 1. `forwarded` or `sent` jumps to `steer`, after the Services' DNAT.
/// 2. `steer` sets [`MARK`] on the first packet of a Service's or the Ingress proxy's connection.
///    The mark makes the kernel route the packet to WireGuard.
/// 3. `leaving` drops a marked packet that is about to leave on a link outside `allowed_links`.
/// 4. `source` masquerades the connection to the address of this node's pod bridge, so that the
///    reply passes through WireGuard too.
///
/// `steer` recognizes later packets by that address (`ct reply`), and marks them too. A connection
/// therefore keeps the path on which it began.
pub(super) fn rules(table: &str, cluster: Cidrs, allowed_links: &str, users: Users) -> String {
    let mark = format!("meta mark set meta mark or {MARK:#x}");
    let is_marked = format!("meta mark & {MARK:#x} != 0");
    // The Service rules set the mark `0x4000` on packets that are to be masqueraded.
    let mut script = format!(
        "\
add chain {table} steer
add chain {table} forwarded {{ type filter hook prerouting priority dstnat + 20; }}
add chain {table} sent {{ type route hook output priority -80; }}
add chain {table} source {{ type nat hook postrouting priority srcnat + 10; }}
add rule {table} steer ct status dnat meta mark & 0x4000 != 0 {mark}
"
    );
    if let Some(user) = users.balancer {
        script += &format!("add rule {table} sent meta skuid {user} return\n");
    }
    if let Some(user) = users.ingress {
        // Match only TCP: a UDP packet of the kernel's WireGuard can keep the socket, and so the
        // user ID, of the packet that it encapsulates.
        script += &format!(
            "add rule {table} steer ct state new meta l4proto tcp meta skuid {user} {mark}\n"
        );
    }
    for range in cluster.iter().map(|range| range.trunc()) {
        let ip = Family::of(range.addr()).ip();
        let to_node = format!("{ip} daddr @nodes-{ip}");
        script += &format!(
            "\
add rule {table} forwarded {to_node} ct direction original jump steer
add rule {table} sent {to_node} ct direction original jump steer
add rule {table} steer ct reply {ip} daddr {range} {mark}
add rule {table} leaving {to_node} {is_marked} oifname != {allowed_links} counter drop
add rule {table} source {to_node} {is_marked} masquerade fully-random
"
        );
    }
    script
}
