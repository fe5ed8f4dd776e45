//! The addresses and ports that no Service may take, whether as a node port, an external IP or a
//! load balancer (ADR 42). This module does no I/O. A `NodeProperties` describes this node and the
//! cluster's address ranges.

use std::net::IpAddr;

use caravel_net::Port;
use caravel_net::external::Record;
use k8s_openapi::api::core::v1::Service;

use super::machine::NodeProperties;
use super::rules::ruleset::Role;

/// Whether an external IP or a load balancer's address is reserved, so that no Service gets rules
/// for it. Do not call this for a cluster IP (`Role::Cluster`).
pub(super) fn is_reserved_address(ip: IpAddr, role: Role, machine: &NodeProperties) -> bool {
    // Only a machine itself knows which of its ports are free. So if its address is used as an
    // external IP, the other machines add no rules for that address.
    let is_other_machine = machine.occupied.machines.contains(&ip) && !machine.has_address(ip);
    machine.cluster_cidr.contains(ip)
        || machine.pod_ranges.is_some_and(|own| own.contains(ip))
        || machine
            .service_cidrs
            .iter()
            .any(|range| range.contains(&ip))
        || ip == machine.dns_ip
        || role == Role::External && is_other_machine
}

/// Describes what already uses the address and port, or returns `None` if `service` may use them.
/// For a node port, `ip` is the unspecified address. `record` tells whether the Service or the
/// Ingress proxy claimed a port first.
pub(super) fn user_of(
    (ip, port): (IpAddr, Port),
    role: Role,
    (service, record): (&Service, &Record),
    machine: &NodeProperties,
) -> Option<&'static str> {
    if role == Role::Cluster {
        return None;
    }
    let is_this_machine = machine.has_address(ip);
    // The port is on some machine of the cluster. A node port is on all of them.
    let is_any_machine =
        is_this_machine || role == Role::NodePort || machine.occupied.machines.contains(&ip);
    let is_other_services_node_port = || {
        machine.occupied.node_ports.contains(&port) && node_ports(service).all(|own| own != port)
    };
    let is_other_namespaces_pool_address = || {
        // `pool_addresses` has (load balancer address, namespace) pairs. Check those with `ip`.
        let from = machine.occupied.pool_addresses.range((ip, String::new())..);
        let mut is_assigned = false;
        for (_, namespace) in from.take_while(|(address, _)| *address == ip) {
            if Some(namespace) == service.metadata.namespace.as_ref() {
                return false;
            }
            is_assigned = true;
        }
        is_assigned
    };
    if (is_any_machine || role == Role::External) && machine.api_ports.contains(&port) {
        Some("the API server")
    } else if is_any_machine && machine.reserved_ports.contains(&port) {
        Some("the machine itself")
    } else if is_this_machine && is_other_services_node_port() {
        Some("another Service's node port")
    } else if role == Role::External && machine.occupied.ports.contains(&(ip, port)) {
        Some("a program or a host port")
    } else if role == Role::External
        && machine.occupied.ingress_ports.contains(&(ip, port))
        && record.yields_to_ingress(ip, port)
    {
        Some("the Ingress proxy")
    } else if role == Role::External && is_other_namespaces_pool_address() {
        Some("another namespace's load balancer")
    } else {
        None
    }
}

pub(super) fn node_ports(service: &Service) -> impl Iterator<Item = Port> {
    let ports = service.spec.iter().flat_map(|spec| &spec.ports).flatten();
    ports.filter_map(|port| Port::new(port.protocol.as_deref(), port.node_port?))
}
