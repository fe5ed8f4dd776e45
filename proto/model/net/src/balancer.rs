//! Reads the status of a LoadBalancer Service. The built-in load balancer runs on the leader, and
//! tells the nodes through this status what it has assigned. The status has the addresses in
//! `loadBalancer.ingress`, and one condition whose message lists the addresses and the ports:
//!
//! ```text
//! Addresses: 192.0.2.1, 192.0.2.2. Shared: TCP/80, TCP/443. Ports: TCP/8080. Warning: ...
//! ```

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::family::Family;
use crate::port::Port;

/// The `loadBalancerClass` of the built-in load balancer.
pub const CLASS: &str = "caravel.io/load-balancer";
/// The type of the condition that the built-in load balancer sets on each of its Services.
pub const CONDITION: &str = "caravel.io/LoadBalancer";

/// The prefixes of the parts of the condition's message. The addresses come first. The ports that
/// are shared with Ingresses, the granted ports and a warning are optional.
pub const ADDRESSES: &str = "Addresses: ";
pub const SHARED: &str = " Shared: ";
pub const PORTS: &str = " Ports: ";
pub const WARNING: &str = " Warning: ";

/// How the Service is exposed. While the condition is true, its reason names the mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The status lists nodes' addresses, and each of those nodes serves the Service on its
    /// address.
    Nodes,
    /// The addresses come from an address pool. One node announces each address on the network, and
    /// every node can forward that address's traffic to the Service's endpoints.
    Pool,
}

impl Mode {
    pub fn reason(self) -> &'static str {
        match self {
            Self::Nodes => "NodeAddresses",
            Self::Pool => "PoolAddress",
        }
    }

    /// The Service's mode, or `None` if it is pending or another controller manages it.
    pub fn of(service: &Service) -> Option<Self> {
        let reason = &condition(service)?.reason;
        let mut modes = [Self::Nodes, Self::Pool].into_iter();
        modes.find(|mode| mode.reason() == reason)
    }
}

/// Whether the Service is of type LoadBalancer.
pub fn is_balanced(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
}

/// Whether traffic from outside stays on the node where it enters.
pub fn is_local(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.and_then(|present| present.external_traffic_policy.as_deref()) == Some("Local")
}

pub fn condition(service: &Service) -> Option<&Condition> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    conditions
        .iter()
        .find(|condition| condition.type_ == CONDITION)
}

/// The ports that the load balancer has given the Service on the nodes' own addresses. They are
/// read from the condition, so a tenant cannot get more by editing the Service's spec.
pub fn exclusive_ports(service: &Service) -> BTreeSet<Port> {
    let before_warning = condition(service).and_then(|found| found.message.split(WARNING).next());
    let written = before_warning
        .and_then(|text| text.split_once(PORTS))
        .map_or("", |(_, ports)| ports);
    written
        .trim_end_matches('.')
        .split(", ")
        .filter_map(Port::parse)
        .collect()
}

/// The ports of the nodes, 80 or 443, that a Gateway's Service shares with the Ingresses (ADR 81).
pub fn shared_ports(service: &Service) -> BTreeSet<Port> {
    let message = condition(service).map_or("", |condition| &condition.message);
    let before_warning = message.split(WARNING).next().unwrap_or_default();
    let (_, rest) = before_warning.split_once(SHARED).unwrap_or_default();
    let (ports, _) = rest.split_once('.').unwrap_or_default();
    ports.split(", ").filter_map(Port::parse).collect()
}

pub fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let status = service.status.as_ref();
    let balancer = status.and_then(|present| present.load_balancer.as_ref());
    (balancer.and_then(|present| present.ingress.as_deref())).unwrap_or_default()
}

/// Returns the load balancer's addresses that nodes see as the destination of packets. Addresses
/// with `ipMode: Proxy` are omitted, because their packets arrive with another destination.
///
/// If the status lists no address, those in the condition's message are returned instead. MetalLB
/// clears the addresses as soon as it is installed, even before it has an address pool, and the
/// Service must stay reachable in the meantime.
pub fn addresses(service: &Service) -> impl Iterator<Item = IpAddr> + '_ {
    let entries: &[LoadBalancerIngress] = if is_balanced(service) {
        ingress(service)
    } else {
        &[]
    };
    let direct = entries
        .iter()
        .filter(|entry| entry.ip_mode.as_deref() != Some("Proxy"));
    let is_cleared = is_balanced(service) && entries.is_empty();
    let fallback = if is_cleared { condition(service) } else { None };
    direct
        .filter_map(|entry| entry.ip.as_ref()?.parse().ok())
        .chain(fallback.into_iter().flat_map(assigned_addresses))
}

/// Parses the addresses at the start of the message, up to the first word that is not an address.
fn assigned_addresses(condition: &Condition) -> impl Iterator<Item = IpAddr> + '_ {
    let words = condition
        .message
        .strip_prefix(ADDRESSES)
        .unwrap_or_default();
    words
        .split(' ')
        .map_while(|word| word.trim_end_matches([',', '.']).parse().ok())
}

/// The Service's IP families, the primary one first. The default is IPv4.
pub fn families(service: &Service) -> Vec<Family> {
    let named = service
        .spec
        .iter()
        .flat_map(|spec| &spec.ip_families)
        .flatten();
    let families: Vec<Family> = named.filter_map(|name| Family::named(name)).collect();
    match families.is_empty() {
        true => vec![Family::V4],
        false => families,
    }
}
