//! The addresses and ports that a Service may not take with a node port, an external IP or a load
//! balancer (ADR 42). For example, a Service with port 22 and a node's address as its external IP
//! must not receive that node's SSH connections. This module does no I/O.
//!
//! An [`AddressKind`] says where a Service's address comes from: it is the cluster IP, a load
//! balancer's address, or one of `spec.externalIPs`. A node port counts as the address 0.0.0.0 or
//! `::`. The argument `machine` describes this node.

use std::net::IpAddr;

use caravel_net::Port;
use caravel_net::external::Record;
use k8s_openapi::api::core::v1::Service;

use super::machine::NodeProperties;
use super::rules::ruleset::AddressKind;

/// Whether an external IP or a load balancer's address is reserved, so that no Service gets rules
/// for it. Do not call this for a cluster IP (`AddressKind::ClusterIp`).
pub(super) fn is_reserved_address(ip: IpAddr, kind: AddressKind, machine: &NodeProperties) -> bool {
    // Only a machine itself knows which of its ports are free. So if its address is used as an
    // external IP, the other machines add no rules for that address.
    let is_other_machine = machine.occupied.machine_ips.contains(&ip) && !machine.has_address(ip);
    machine.cluster_cidr.contains(ip)
        || machine.pod_ranges.is_some_and(|own| own.contains(ip))
        || machine
            .service_cidrs
            .iter()
            .any(|range| range.contains(&ip))
        || ip == machine.dns_ip
        || kind == AddressKind::ExternalIp && is_other_machine
}

/// Describes what already uses the address and port, or returns `None` if `service` may use them.
/// `claim_times` tells whether the Service or the Ingress proxy claimed a port first.
pub(super) fn occupant_of(
    (ip, port): (IpAddr, Port),
    kind: AddressKind,
    (service, claim_times): (&Service, &Record),
    machine: &NodeProperties,
) -> Option<&'static str> {
    if kind == AddressKind::ClusterIp {
        return None;
    }
    let is_this_machine = machine.has_address(ip);
    // Whether the address belongs to any machine of the cluster. A node port is on all machines.
    let is_any_machine = is_this_machine
        || kind == AddressKind::NodePort
        || machine.occupied.machine_ips.contains(&ip);
    let is_other_services_node_port = || {
        machine.occupied.node_ports.contains(&port) && node_ports(service).all(|own| own != port)
    };
    let is_other_namespaces_pool_address = || {
        // Visit the namespaces whose load balancers have `ip`. If the Service's own namespace is
        // among them, the Service may use the address.
        let pairs = machine.occupied.pool_addresses.range((ip, String::new())..);
        let mut is_assigned = false;
        for (_, namespace) in pairs.take_while(|(address, _)| *address == ip) {
            if Some(namespace) == service.metadata.namespace.as_ref() {
                return false;
            }
            is_assigned = true;
        }
        is_assigned
    };
    if (is_any_machine || kind == AddressKind::ExternalIp) && machine.api_ports.contains(&port) {
        // Any external IP may route to an API server, at an address that this node does not know.
        Some("the API server")
    } else if is_any_machine && machine.reserved_ports.contains(&port) {
        // A port such as SSH's is reserved even while nothing listens on it.
        Some("the machine itself")
    } else if is_this_machine && is_other_services_node_port() {
        Some("another Service's node port")
    } else if kind == AddressKind::ExternalIp
        && machine.occupied.program_ports.contains(&(ip, port))
    {
        // Only external IPs are checked here. `frontends.rs` checks a load balancer's ports.
        Some("a program or a host port")
    } else if kind == AddressKind::ExternalIp
        && machine.occupied.ingress_ports.contains(&(ip, port))
        && claim_times.yields_to_ingress(ip, port)
    {
        Some("the Ingress proxy")
    } else if kind == AddressKind::ExternalIp && is_other_namespaces_pool_address() {
        Some("another namespace's load balancer")
    } else {
        None
    }
}

pub(super) fn node_ports(service: &Service) -> impl Iterator<Item = Port> {
    let ports = service.spec.iter().flat_map(|spec| &spec.ports).flatten();
    ports.filter_map(|port| Port::new(port.protocol.as_deref(), port.node_port?))
}
