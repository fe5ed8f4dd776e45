//! Generates the nftables rules for cluster DNS. Every node has the cluster DNS address as a local
//! address. The rules redirect port 53 of that address to the port on which the node's DNS server
//! really listens (ADR 2).
//!
//! The port is rewritten without NAT. A query is rewritten after all filters have run, and a reply
//! before conntrack sees it. So conntrack, NetworkPolicies and the host's firewall see port 53, and
//! a flow survives a change of the server's port.

use caravel_net::Family;
use caravel_net::node::{DNS_METRICS_PORT, DNS_PORT};

use crate::nftables::syntax::Syntax as _;
use crate::services::machine::NodeProperties;

/// Returns the chains that rewrite the port, and DNAT rules for the Services' chain `dispatch`.
pub(crate) fn rules(machine: &NodeProperties, family: Family) -> String {
    let dns = machine.dns_ip;
    if !machine.serves_dns || !family.has(dns) {
        return String::new();
    }
    let ip = family.ip();
    let table = format!("{ip} caravel");
    let mut rules = format!(
        "\
add chain {table} dns-in {{ type filter hook input priority 1000; policy accept; }}
add chain {table} dns-out {{ type filter hook output priority raw - 10; policy accept; }}
"
    );
    for (protocol, client_port, listen_port) in [
        ("udp", DNS_PORT, machine.dns_ports.dns),
        ("tcp", DNS_PORT, machine.dns_ports.dns),
        ("tcp", DNS_METRICS_PORT, machine.dns_ports.metrics),
    ] {
        // The Service `kube-dns` lists the pod bridge's address (`gateway`) as this node's
        // endpoint, so forward that address to the DNS address.
        if let Some(gateway) = machine.gateway(family) {
            rules += &format!(
                "add rule {table} dispatch {ip} daddr {gateway} {protocol} dport {client_port} dnat to {dns}\n"
            );
        }
        // If another program proxies Services, it would intercept the DNS address, which is a
        // cluster IP. The DNS server therefore has a second address.
        if !machine.proxies_services {
            let alias = crate::pods::plugin::dns_alias(dns);
            rules += &format!(
                "add rule {table} dispatch {ip} daddr {alias} {protocol} dport {client_port} dnat to {dns}\n"
            );
        }
        if client_port != listen_port {
            rules += &format!(
                "\
add rule {table} dns-in {ip} daddr {dns} {protocol} dport {client_port} {protocol} dport set {listen_port}
add rule {table} dns-out {ip} saddr {dns} {protocol} sport {listen_port} {protocol} sport set {client_port}
"
            );
        }
    }
    rules
}
