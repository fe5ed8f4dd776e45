//! A Service's *frontends*: the addresses and ports for which this node has DNAT rules. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_net::balancer::{self, Mode};
use caravel_net::{Family, Port};
use k8s_openapi::api::core::v1::Service;

use super::machine::Machine;
use super::reserved;
use super::ruleset::Role;

/// The most pairs of an address and a port per Service. The cluster IP and the load balancer's
/// addresses have priority.
const MAX_DESTINATIONS: usize = 20_000;

/// Returns the Service's addresses with their roles. There are none for a Service without a cluster
/// IP of the family, or for the DNS Service, whose address is local to the node.
pub(super) fn addresses(
    service: &Service,
    machine: &Machine,
    family: Family,
) -> BTreeMap<IpAddr, Role> {
    let spec = (service.spec.as_ref()).filter(|spec| spec.type_.as_deref() != Some("ExternalName"));
    let written = spec.iter().flat_map(|spec| {
        spec.cluster_ip
            .iter()
            .chain(spec.cluster_ips.iter().flatten())
    });
    let cluster_ip = family.find(written.filter_map(|ip| ip.parse().ok()));
    let is_answered_here = |ip: &IpAddr| machine.serves_dns && *ip == machine.dns_ip;
    let Some(cluster_ip) = cluster_ip.filter(|ip| !is_answered_here(ip)) else {
        return BTreeMap::new();
    };
    let mut balanced: Vec<IpAddr> = balancer::addresses(service).collect();
    let mut further = Vec::new();
    if Mode::of(service) == Some(Mode::Nodes) {
        // Only a node itself knows which of its ports are free, so other nodes do not translate its
        // address.
        let is_listed = machine.addresses.iter().any(|ip| balanced.contains(ip));
        let granted = &balancer::granted_ports(service) | &proxy_ports(service);
        let is_free = Port::of_service(service)
            .all(|port| granted.contains(&port) && !machine.ports_in_use.contains(&port));
        balanced.clear();
        if is_listed && is_free {
            balanced.clone_from(&machine.addresses);
            further = further_addresses(service, machine);
        }
    }
    let external = spec
        .iter()
        .flat_map(|spec| spec.external_ips.iter().flatten());
    let others = (balanced.into_iter().map(|ip| (ip, Role::Balancer)))
        .chain(external.filter_map(|ip| Some((ip.parse().ok()?, Role::External))))
        .filter(|(ip, _)| !ip.is_unspecified() && !ip.is_loopback());
    let mut others: Vec<_> = others.collect();
    further.retain(|ip| others.iter().all(|(other, _)| other != ip));
    others.extend(further.into_iter().map(|ip| (ip, Role::Further)));
    let others = (others.into_iter())
        .filter(|(ip, role)| family.has(*ip) && !reserved::is_address(*ip, *role, machine))
        .take(MAX_DESTINATIONS / Port::of_service(service).count().max(1));
    // The last role of an address counts. An external IP is not subject to source ranges.
    others.chain([(cluster_ip, Role::Cluster)]).collect()
}

/// Returns the ports that a Gateway shares with the Ingresses (ADR 81). Its Service reserves them,
/// but has no DNAT for them, so they reach the proxy directly.
pub(super) fn proxy_ports(service: &Service) -> BTreeSet<Port> {
    &balancer::shared_ports(service) - &balancer::granted_ports(service)
}

/// Each address and port that the Service names, reserved ports included. A node port has the unspecified address.
pub(super) fn destinations(
    service: &Service,
    machine: &Machine,
    family: Family,
) -> Vec<((IpAddr, Port), Role)> {
    let mut all = Vec::new();
    for (ip, role) in addresses(service, machine, family) {
        all.extend(Port::of_service(service).map(|port| ((ip, port), role)));
        if role == Role::Cluster {
            let node_ports = reserved::node_ports(service);
            all.extend(node_ports.map(|port| ((family.unspecified(), port), Role::NodePort)));
        }
    }
    all
}

/// Returns the machine's other private addresses on which all ports of a load balancer are free. A
/// load balancer that requests a specific address gets none.
fn further_addresses(service: &Service, machine: &Machine) -> Vec<IpAddr> {
    let mut annotations = service.metadata.annotations.iter().flatten();
    let names_address = |key: &str| {
        key.to_lowercase()
            .replace('-', "")
            .ends_with("/loadbalancerips")
    };
    let field = service
        .spec
        .as_ref()
        .and_then(|spec| spec.load_balancer_ip.as_deref());
    if field.is_some_and(|ip| !ip.is_empty()) || annotations.any(|(key, _)| names_address(key)) {
        return Vec::new();
    }
    let is_usable = |ip: IpAddr, in_use: &BTreeSet<Port>| {
        let is_reserved = |port: Port| ip.is_loopback() && port.number == machine.api.port();
        !is_public(ip)
            && (!ip.is_loopback() || machine.gateway(Family::V4).is_some())
            && Port::of_service(service).all(|port| !in_use.contains(&port) && !is_reserved(port))
    };
    let usable = machine
        .other_addresses
        .iter()
        .filter(|(ip, in_use)| is_usable(**ip, in_use));
    usable.map(|(ip, _)| *ip).collect()
}

/// Whether the address is public. A load balancer bypasses the host's INPUT rules, so it is opened
/// on a public address only if the Node lists that address.
fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            !(ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local()
                || ip.is_documentation()
                || is_shared)
        }
        IpAddr::V6(ip) => matches!(ip.segments(), [0x2000..=0x3fff, ..]),
    }
}
