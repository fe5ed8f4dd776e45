//! Selects the endpoints of a Service port that receive traffic. It does no I/O.
//!
//! The selection has four steps, in this order:
//!
//! 1. `by_port` finds the EndpointSlices that have the port.
//! 2. `serving` lists their usable endpoints, each with the address to send its traffic to.
//! 3. `choose` applies the traffic policy and `trafficDistribution`.
//! 4. `limit_per_node` caps the number of endpoints.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};

use caravel_net::Family;
use caravel_net::node::{DNS_METRICS_PORT, DNS_PORT};
use k8s_openapi::api::discovery::v1::{self, EndpointSlice};

use super::machine::NodeProperties;

/// One endpoint of a service port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Endpoint {
    pub address: SocketAddr,
    /// Whether the endpoint's `nodeName` is this node.
    pub local: bool,
    /// Whether the endpoint lacks a `nodeName`. It may then be a pod on this node.
    pub has_no_node: bool,
    pub same_zone: bool,
    /// If false, the endpoint is terminating but still serving.
    pub ready: bool,
}

impl Endpoint {
    pub fn on_this_node(address: SocketAddr) -> Self {
        Self {
            address,
            local: true,
            has_no_node: false,
            same_zone: true,
            ready: true,
        }
    }
}

pub(super) fn is_ready(endpoint: &v1::Endpoint) -> bool {
    endpoint
        .conditions
        .as_ref()
        .and_then(|conditions| conditions.ready)
        != Some(false)
}

pub(super) fn is_draining(endpoint: &v1::Endpoint) -> bool {
    let conditions = endpoint.conditions.as_ref();
    conditions.is_some_and(|conditions| {
        conditions.serving != Some(false) && conditions.terminating == Some(true)
    })
}

/// For each port name and protocol, the slices that have that port, each with its port number.
pub(super) type SlicesByPort<'a> = HashMap<(&'a str, &'a str), Vec<(&'a EndpointSlice, u16)>>;

pub(super) fn by_port<'a>(slices: impl Iterator<Item = &'a EndpointSlice>) -> SlicesByPort<'a> {
    let mut all = SlicesByPort::new();
    for slice in slices {
        for port in slice.ports.iter().flatten() {
            let name = port.name.as_deref().unwrap_or("");
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let slices_with_port = all.entry((name, protocol)).or_default();
            if let Some(number) = port.port.and_then(|number| u16::try_from(number).ok()) {
                slices_with_port.push((slice, number));
            }
        }
    }
    all
}

/// Returns the endpoints of one port that are ready, or terminating but still serving. The first
/// list has the endpoints to use, and the second has those to avoid because their node is
/// unreachable. If all endpoints are on unreachable nodes, they are all used.
pub(crate) fn serving(
    slices: &[(&EndpointSlice, u16)],
    machine: &NodeProperties,
    family: Family,
) -> [Vec<Endpoint>; 2] {
    let mut usable = Vec::new();
    let mut unreachable = Vec::new();
    for &(slice, port) in slices {
        let all = slice.endpoints.iter().flatten();
        for endpoint in all.filter(|endpoint| is_ready(endpoint) || is_draining(endpoint)) {
            let Some(ip) = destination_ip(endpoint, port, machine, family) else {
                continue;
            };
            let list = if machine.reaches(endpoint) {
                &mut usable
            } else {
                &mut unreachable
            };
            list.push(Endpoint {
                address: SocketAddr::new(ip, port),
                local: endpoint.node_name.as_deref() == Some(&machine.node),
                has_no_node: endpoint.node_name.is_none(),
                same_zone: machine.zone.is_some() && endpoint.zone == machine.zone,
                ready: is_ready(endpoint),
            });
        }
    }
    if usable.is_empty() {
        usable = std::mem::take(&mut unreachable);
    }
    [usable, unreachable].map(|mut endpoints| {
        endpoints.sort();
        endpoints.dedup();
        endpoints
    })
}

/// Returns the IP to which the endpoint's traffic is sent, or `None` if the endpoint is skipped.
/// `machine` is this node. A node's *bridge address* is its own address on the bridge of its pods.
fn destination_ip(
    endpoint: &v1::Endpoint,
    port: u16,
    machine: &NodeProperties,
    family: Family,
) -> Option<IpAddr> {
    let listed_ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
    // Skip an address of another IP family. Even one would make nft refuse all Services' rules.
    let listed_ip = family.find(Some(listed_ip))?;
    // Whether the built-in DNS server answers on this port of each node's bridge address.
    let is_dns_port = machine.serves_dns
        && family.has(machine.dns_ip)
        && [DNS_PORT, DNS_METRICS_PORT].contains(&port);
    // A `hostNetwork` endpoint is listed with its node's IP. If that IP is not routed through the
    // WireGuard tunnel, the traffic goes to that node's bridge address instead.
    if let Some(bridge_address) = machine.bridge_address(endpoint) {
        // On a DNS port of the bridge address, the built-in DNS server would answer in place of the
        // endpoint, so the endpoint is skipped.
        return if is_dns_port {
            None
        } else {
            Some(bridge_address)
        };
    }
    // The `kube-dns` endpoint of this node is the node's bridge address, which another rule DNATs
    // to `dns_ip`. A packet gets only one DNAT, so use `dns_ip` directly.
    let own_bridge_address = machine.gateway(family);
    if is_dns_port && own_bridge_address == Some(listed_ip) {
        return Some(machine.dns_ip);
    }
    Some(listed_ip)
}

/// Picks the endpoints that receive traffic. `only_local`, the traffic policy `Local`, excludes the
/// endpoints of other nodes. Of the remaining endpoints, ready ones are preferred. Ready endpoints
/// are then ranked by `trafficDistribution`.
pub(crate) fn choose<'a>(
    all: &'a [Endpoint],
    only_local: bool,
    distribution: Option<&str>,
) -> Vec<&'a Endpoint> {
    // Rank by readiness, then by being on this node (only for `PreferSameNode`), and then by being
    // in this zone (for any distribution). All endpoints with the highest rank are kept.
    let rank = |endpoint: &Endpoint| {
        let distribution = distribution.filter(|_| endpoint.ready);
        (
            endpoint.ready,
            endpoint.local && distribution == Some("PreferSameNode"),
            endpoint.same_zone && distribution.is_some(),
        )
    };
    let allowed = all.iter().filter(|endpoint| endpoint.local || !only_local);
    let best = allowed.clone().map(rank).max();
    allowed
        .filter(|endpoint| Some(rank(endpoint)) == best)
        .collect()
}

/// Keeps at most `limit` endpoints, by rendezvous hashing with the node's name. Each node thus
/// keeps a different subset, so that all endpoints get traffic, and its subset barely changes when
/// endpoints are added or removed.
pub(super) fn limit_per_node(endpoints: &mut Vec<&Endpoint>, limit: usize, node: &str) {
    if endpoints.len() > limit {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        endpoints.sort_by_cached_key(|endpoint| hasher.hash_one((node, endpoint.address)));
        endpoints.truncate(limit);
        endpoints.sort();
    }
}
