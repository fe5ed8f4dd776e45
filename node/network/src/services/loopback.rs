//! The rules that serve node ports and load balancers on 127.0.0.1. Pure.
//!
//! The kernel routes no packet with a loopback address off the machine, unless `route_localnet` is set on every link, which lets
//! neighbours reach the machine's loopback services whenever the rules are flushed (CVE-2020-8558). So instead the packets of such a
//! connection carry the bridge's address while they are routed. Conntrack has seen 127.0.0.1 by then, and masquerading hides both.

use caravel_net::Family;

use super::machine::Machine;

/// Returns the rules for the table `ip caravel`, which follow the `hostports` lookup in `dispatch`.
/// The port on which the node reaches the API servers is excluded.
pub(super) fn rules(machine: &Machine, family: Family) -> String {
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
