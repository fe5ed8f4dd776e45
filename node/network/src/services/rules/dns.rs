//! The nftables rules that redirect port 53 of the cluster DNS address, which every node has
//! locally, to the port on which the node's DNS server really listens (ADR 2). Pure.
//!
//! The port is rewritten without NAT: in a query after all filters have run, and in a reply before
//! conntrack sees it. So conntrack, NetworkPolicies and the host's firewall see port 53, and a flow
//! survives a change of the server's port.

use caravel_net::Family;
use caravel_net::node::{DNS_METRICS_PORT, DNS_PORT};

use crate::nftables::syntax::Syntax as _;
use crate::services::machine::Machine;

/// Returns the base chains that rewrite the port, and rules for the Services' chain `dispatch`.
/// Those DNAT the pod bridge's address to the DNS address, because the Service `kube-dns` lists the
/// bridge's address as this node's endpoint.
pub(crate) fn rules(machine: &Machine, family: Family) -> String {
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
    for (protocol, client_port, listen_port) in [
        ("udp", DNS_PORT, machine.dns_ports.dns),
        ("tcp", DNS_PORT, machine.dns_ports.dns),
        ("tcp", DNS_METRICS_PORT, machine.dns_ports.metrics),
    ] {
        if let Some(gateway) = machine.gateway(family) {
            rules += &format!(
                "add rule {t} dispatch {ip} daddr {gateway} {protocol} dport {client_port} dnat to {dns}\n"
            );
        }
        if !machine.proxies_services {
            let alias = crate::pods::plugin::dns_alias(dns);
            rules += &format!(
                "add rule {t} dispatch {ip} daddr {alias} {protocol} dport {client_port} dnat to {dns}\n"
            );
        }
        if client_port != listen_port {
            rules += &format!(
                "\
add rule {t} dns-in {ip} daddr {dns} {protocol} dport {client_port} {protocol} dport set {listen_port}
add rule {t} dns-out {ip} saddr {dns} {protocol} sport {listen_port} {protocol} sport set {client_port}
"
            );
        }
    }
    rules
}
