//! The rules that redirect port 53 of the DNS address to the port on which the node's DNS server
//! listens (ADR 2). Pure.
//!
//! The port is rewritten statelessly: after every filter for queries, and before conntrack for
//! replies. So conntrack, NetworkPolicies and the host's firewall see port 53, and a flow survives
//! a change of the server's port.

use caravel_net::Family;
use caravel_net::node::{DNS_METRICS_PORT, DNS_PORT};

use super::machine::Machine;
use crate::syntax::Syntax as _;

/// Returns the first rules of the chain `dispatch`, and two base chains. The bridge address is this
/// node's endpoint of the Service `kube-dns`.
pub(super) fn rules(machine: &Machine, family: Family) -> String {
    let dns = machine.dns_ip;
    if !machine.serves_dns || !family.has(dns) {
        return String::new();
    }
    let ip = family.ip();
    let t = format!("{ip} caravel");
    let mut rules = format!(
        "\
add chain {t} dns-in {{ type filter hook input priority 1000; policy accept; }}
add chain {t} dns-out {{ type filter hook output priority raw - 10; policy accept; }}
"
    );
    for (protocol, public, own) in [
        ("udp", DNS_PORT, machine.dns_ports.dns),
        ("tcp", DNS_PORT, machine.dns_ports.dns),
        ("tcp", DNS_METRICS_PORT, machine.dns_ports.metrics),
    ] {
        if let Some(gateway) = machine.gateway(family) {
            rules += &format!(
                "add rule {t} dispatch {ip} daddr {gateway} {protocol} dport {public} dnat to {dns}\n"
            );
        }
        if !machine.proxies_services {
            let alias = crate::plugin::dns_alias(dns);
            rules += &format!(
                "add rule {t} dispatch {ip} daddr {alias} {protocol} dport {public} dnat to {dns}\n"
            );
        }
        if public != own {
            rules += &format!(
                "\
add rule {t} dns-in {ip} daddr {dns} {protocol} dport {public} {protocol} dport set {own}
add rule {t} dns-out {ip} saddr {dns} {protocol} sport {own} {protocol} sport set {public}
"
            );
        }
    }
    rules
}
