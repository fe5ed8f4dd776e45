//! The nftables rules that serve node ports and load balancers on 127.0.0.1. This module does no
//! I/O.
//!
//! The kernel does not route a packet with a loopback address off the machine, unless
//! `route_localnet` is set on every link. That setting is unsafe: whenever the firewall rules are
//! flushed, it lets other machines on the network reach this machine's loopback services
//! (CVE-2020-8558).
//!
//! Instead, these rules replace 127.0.0.1 with the address of the pod bridge while a packet is
//! routed, and restore 127.0.0.1 in replies. Conntrack is not affected, because it has already
//! recorded the connection with 127.0.0.1. The Service's endpoint sees neither of the two
//! addresses, because the connection is masqueraded.

use caravel_net::Family;

use crate::services::machine::NodeProperties;

/// Returns the rules for the table `ip caravel`. The first rule is appended to the chain
/// `dispatch`, and the caller must place it right after that chain's lookup of host ports. That
/// rule skips the local port on which the node reaches the API servers.
pub(crate) fn rules(machine: &NodeProperties, family: Family) -> String {
    // The pods' gateway is the address of the pod bridge.
    let Some(bridge) = machine.gateway(family).filter(|_| family == Family::V4) else {
        return String::new();
    };
    let api = machine.api.port();
    format!(
        "\
add rule ip caravel dispatch ip daddr 127.0.0.1 th dport != {api} meta l4proto . th dport vmap @nodeports
add rule ip caravel to-masquerade ip saddr 127.0.0.1 ip saddr set {bridge}
add chain ip caravel loopback-out {{ type filter hook output priority -120; policy accept; }}
add rule ip caravel loopback-out ip saddr 127.0.0.1 ct direction original ct status dnat ct status snat ip saddr set {bridge}
add chain ip caravel loopback-route {{ type filter hook prerouting priority dstnat + 10; policy accept; }}
add rule ip caravel loopback-route ip daddr 127.0.0.1 iif != lo ct direction reply ct status snat ip daddr set {bridge}
add chain ip caravel loopback-in {{ type filter hook input priority mangle; policy accept; }}
add rule ip caravel loopback-in ip daddr {bridge} ct direction reply ct original ip saddr 127.0.0.1 ip daddr set 127.0.0.1
"
    )
}
