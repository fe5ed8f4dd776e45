//! Finds a Service's *frontends*: the addresses and ports for which this node has DNAT rules. This
//! module does no I/O.
//!
//! A LoadBalancer Service either has an address from a pool, which every node serves, or uses the
//! nodes' own addresses (`Mode::Nodes`). In that mode, a node also serves the Service on its
//! *unlisted* addresses: the private ones, such as 127.0.0.1, that its Node object does not list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_net::balancer::{self, Mode};
use caravel_net::{Family, Port};
use k8s_openapi::api::core::v1::Service;

use super::machine::NodeProperties;
use super::reserved;
use super::rules::ruleset::AddressKind;

/// The most pairs of an address and a port per Service. Beyond this limit, the cluster IP and the
/// load balancer's addresses are kept in preference to external IPs.
const MAX_DESTINATIONS: usize = 20_000;

/// Returns the Service's addresses, each with its kind, such as cluster IP or external IP. There
/// are none for a Service without a cluster IP of the family, or for the node's built-in DNS.
///
/// At the limit, addresses are kept in this order: the cluster IP, the load balancer's addresses,
/// the external IPs, and the unlisted addresses.
pub(super) fn addresses(
    service: &Service,
    machine: &NodeProperties,
    family: Family,
) -> BTreeMap<IpAddr, AddressKind> {
    let spec = (service.spec.as_ref()).filter(|spec| spec.type_.as_deref() != Some("ExternalName"));
    let cluster_ips = spec.iter().flat_map(|spec| {
        spec.cluster_ip
            .iter()
            .chain(spec.cluster_ips.iter().flatten())
    });
    let cluster_ip = family.find(cluster_ips.filter_map(|ip| ip.parse().ok()));
    let is_builtin_dns = |ip: &IpAddr| machine.serves_dns && *ip == machine.dns_ip;
    let Some(cluster_ip) = cluster_ip.filter(|ip| !is_builtin_dns(ip)) else {
        return BTreeMap::new();
    };
    let BalancerAddresses {
        listed,
        mut unlisted,
    } = balancer_addresses(service, machine);
    let external_ips = spec
        .iter()
        .flat_map(|spec| spec.external_ips.iter().flatten())
        .filter_map(|ip| ip.parse::<IpAddr>().ok());
    let mut candidates = Vec::from_iter(listed.into_iter().map(|ip| (ip, AddressKind::Balancer)));
    candidates.extend(external_ips.map(|ip| (ip, AddressKind::ExternalIp)));
    candidates.retain(|(ip, _)| !ip.is_unspecified() && !ip.is_loopback());
    // Do not add an unlisted address that is already a candidate, so that its kind is not replaced.
    unlisted.retain(|ip| candidates.iter().all(|(other, _)| other != ip));
    candidates.extend(
        unlisted
            .into_iter()
            .map(|ip| (ip, AddressKind::UnlistedBalancer)),
    );
    let max_addresses = MAX_DESTINATIONS / Port::of_service(service).count().max(1);
    let usable = candidates
        .into_iter()
        .filter(|(ip, kind)| family.has(*ip) && !reserved::is_reserved_address(*ip, *kind, machine))
        .take(max_addresses);
    // The map keeps the last kind of a repeated address. So a listed load balancer address that is
    // also an external IP counts as external, and `loadBalancerSourceRanges` does not apply to it.
    usable
        .chain([(cluster_ip, AddressKind::ClusterIp)])
        .collect()
}

/// The addresses on which this node serves a Service's load balancer.
#[derive(Default)]
struct BalancerAddresses {
    /// The addresses in the Service's status or, with `Mode::Nodes`, those that this Node lists.
    listed: Vec<IpAddr>,
    unlisted: Vec<IpAddr>,
}

fn balancer_addresses(service: &Service, machine: &NodeProperties) -> BalancerAddresses {
    let status_ips: Vec<IpAddr> = balancer::addresses(service).collect();
    if Mode::of(service) != Some(Mode::Nodes) {
        return BalancerAddresses {
            listed: status_ips,
            unlisted: Vec::new(),
        };
    }
    // Only a node itself knows which of its ports are free, so each node makes rules only for its
    // own addresses. It serves either all of the Service's ports or none. The control plane must
    // have granted each port to the Service.
    let is_in_status = machine
        .listed_addresses
        .iter()
        .any(|ip| status_ips.contains(ip));
    let mut granted = balancer::exclusive_ports(service);
    granted.extend(ingress_proxy_ports(service));
    let has_all_ports = Port::of_service(service)
        .all(|port| granted.contains(&port) && !machine.ports_denied_to_balancers.contains(&port));
    if !is_in_status || !has_all_ports {
        return BalancerAddresses::default();
    }
    BalancerAddresses {
        listed: machine.listed_addresses.clone(),
        unlisted: unlisted_addresses(service, machine),
    }
}

/// Returns the ports that a Gateway's Service shares with the Ingresses (ADR 81). They get no DNAT
/// rules, so connections reach the node's Ingress proxy directly.
pub(super) fn ingress_proxy_ports(service: &Service) -> BTreeSet<Port> {
    &balancer::shared_ports(service) - &balancer::exclusive_ports(service)
}

/// Returns each address and port that the Service asks for, even ports that are reserved for
/// something else. A node port has the unspecified address.
pub(super) fn destinations(
    service: &Service,
    machine: &NodeProperties,
    family: Family,
) -> Vec<((IpAddr, Port), AddressKind)> {
    let mut all = Vec::new();
    for (ip, kind) in addresses(service, machine, family) {
        all.extend(Port::of_service(service).map(|port| ((ip, port), kind)));
        if kind == AddressKind::ClusterIp {
            let node_ports = reserved::node_ports(service);
            all.extend(
                node_ports.map(|port| ((family.unspecified(), port), AddressKind::NodePort)),
            );
        }
    }
    all
}

/// Returns the machine's private addresses that its Node does not list, and on which all ports of a
/// load balancer are free. A load balancer that requests a specific address gets none.
fn unlisted_addresses(service: &Service, machine: &NodeProperties) -> Vec<IpAddr> {
    let mut annotations = service.metadata.annotations.iter().flatten();
    // Matches annotations such as `metallb.io/loadBalancerIPs`, whatever their prefix and spelling.
    let names_address = |key: &str| {
        key.to_lowercase()
            .replace('-', "")
            .ends_with("/loadbalancerips")
    };
    let requested_ip = service
        .spec
        .as_ref()
        .and_then(|spec| spec.load_balancer_ip.as_deref());
    if requested_ip.is_some_and(|ip| !ip.is_empty())
        || annotations.any(|(key, _)| names_address(key))
    {
        return Vec::new();
    }
    // To route a packet for 127.0.0.1, the rules replace that address by the pod bridge's
    // (`gateway`), so the bridge needs an IPv4 address. One port of 127.0.0.1 is taken by the
    // node's proxy for the API servers (`api`).
    let is_usable = |ip: IpAddr, in_use: &BTreeSet<Port>| {
        let is_reserved = |port: Port| ip.is_loopback() && port.number == machine.api.port();
        !is_public(ip)
            && (!ip.is_loopback() || machine.gateway(Family::V4).is_some())
            && Port::of_service(service).all(|port| !in_use.contains(&port) && !is_reserved(port))
    };
    let usable = machine
        .unlisted_addresses
        .iter()
        .filter(|(ip, in_use)| is_usable(**ip, in_use));
    usable.map(|(ip, _)| *ip).collect()
}

/// Whether the address is public. Traffic to a load balancer bypasses the host's INPUT firewall
/// rules, so a load balancer is served on a public address only if the Node lists that address.
fn is_public(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            let is_carrier_grade_nat = matches!(ip.octets(), [100, 64..=127, ..]);
            !(ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local()
                || ip.is_documentation()
                || is_carrier_grade_nat)
        }
        IpAddr::V6(ip) => matches!(ip.segments(), [0x2000..=0x3fff, ..]),
    }
}
