//! Publishes LoadBalancer Services on the addresses of the Ready nodes. Each port of those
//! addresses can serve only one Service, and stays with the Service that had it first. This module
//! does no I/O.
//!
//! Nodes normally *translate* a Service's port to its endpoints with NAT. Ports 80 and 443 belong
//! to the Ingress proxy while an Ingress exists, but one Gateway's Service can *share* each of
//! them. Nodes do not translate a shared port, and the proxy serves both the Gateway and the
//! Ingresses on it.
//!
//! A `Request` is what one Service needs, and an `Outcome` is what it gets. `Outcome::ports` has
//! the translated ports, and `Outcome::shared` the shared ones.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_api::time;
use caravel_net::balancer::{self, Mode, granted_ports};
use caravel_net::external::INGRESS_PORTS;
use caravel_net::{Family, Port};
use jiff::Timestamp;

use super::nodes::NodeNetwork;
use super::request::{Outcome, Request};
use crate::settings::LoadBalancer;

/// The maximum number of nodes in one Service's status.
const MAX_NODES: usize = 32;
/// A port that becomes shared stays translated for this long, while the proxies learn of it.
const HANDOVER_SECONDS: i64 = 5;
const ADVICE: &str = "Use another port, or give the servers a --load-balancer-pool";

/// Returns an outcome for each request, in the same order. `requests` are sorted with the oldest first.
pub(super) fn assign(
    config: &LoadBalancer,
    nodes: &[&NodeNetwork],
    has_ingress: bool,
    requests: &[&Request],
) -> Vec<Outcome> {
    let usable = Vec::from_iter(nodes.iter().copied().filter(|node| node.is_usable));
    let family_ports = |request: &Request, port: Port| {
        Vec::from_iter(request.families.iter().map(|family| (*family, port)))
    };
    let mut taken = BTreeSet::<(Family, Port)>::new();
    // Shared ports are not tracked by IP family, because the proxy does not distinguish families.
    let mut all_shared = BTreeSet::new();
    // First, every Service keeps the ports that it already has.
    let mut granted = Vec::new();
    for request in requests {
        let mut held = &granted_ports(&request.service) & &request.ports;
        // A port in the node port range is allowed only while it is the Service's own node port.
        // Once the Service releases that node port, another Service may be allocated it.
        held.retain(|port| reserved_for(config, request, *port).is_none());
        held.retain(|port| {
            family_ports(request, *port)
                .iter()
                .all(|pair| !taken.contains(pair))
        });
        let mut shared = &balancer::shared_ports(&request.service) & &request.shareable;
        shared.retain(|port| all_shared.insert(*port));
        taken.extend(held.iter().flat_map(|port| family_ports(request, *port)));
        granted.push((held, shared));
    }
    // While any port is shared, the proxy keeps its ports even without an Ingress.
    let has_ingress = has_ingress || !all_shared.is_empty();
    // The proxy of an earlier release cannot share ports, so every node must support it.
    let can_share = has_ingress && usable.iter().all(|node| node.shares_ports);
    // Then each Service gets its remaining ports, if all of them are free.
    let mut outcomes = Vec::new();
    for (request, (held, shared)) in requests.iter().zip(granted) {
        let mut newly_shared = &request.shareable - &all_shared;
        newly_shared.retain(|_| can_share);
        let conflict = |port: &Port| {
            let is_taken = family_ports(request, *port)
                .iter()
                .any(|pair| taken.contains(pair));
            let user = reserved_for(config, request, *port)
                .or(all_shared
                    .contains(port)
                    .then_some("the built-in Ingress controller and a Gateway"))
                .or(
                    (has_ingress && INGRESS_PORTS.contains(port) && !newly_shared.contains(port))
                        .then_some("the built-in Ingress controller"),
                )
                .or(is_taken.then_some("another Service"))?;
            Some(format!(
                "port {port} of the nodes is used by {user}. {ADVICE}"
            ))
        };
        let mut outcome = match (
            request
                .ports
                .difference(&(&held | &shared))
                .find_map(conflict),
            &request.requested,
        ) {
            (Some(why), _) => Outcome::pending(Mode::Nodes, "PortInUse", why),
            (None, Err(why)) => Outcome::pending(Mode::Nodes, "InvalidAddress", why.clone()),
            // The Service requests the address that the Ingresses have from the load balancer pool.
            (None, Ok(requested)) if request.is_at_ingress_address => Outcome {
                mode: Mode::Nodes,
                addresses: requested.clone(),
                ports: BTreeSet::new(),
                shared: BTreeSet::new(),
                problem: None,
            },
            (None, Ok(_)) => publish(request, &usable),
        };
        (outcome.ports, outcome.shared) = (held, shared);
        if !outcome.addresses.is_empty() {
            all_shared.extend(newly_shared.iter().copied());
            outcome.shared.extend(newly_shared);
            outcome.ports.extend(&request.ports - &outcome.shared);
        }
        taken.extend(
            outcome
                .ports
                .iter()
                .flat_map(|port| family_ports(request, *port)),
        );
        outcomes.push(outcome);
    }
    outcomes
}

/// Stops translating the ports that have become shared, once [`HANDOVER_SECONDS`] have passed.
/// Until then, returns the time at which the handover ends.
pub(super) fn hand_over(
    request: &Request,
    outcome: &mut Outcome,
    now: Timestamp,
) -> Option<Timestamp> {
    if outcome.ports.is_disjoint(&outcome.shared) {
        return None;
    }
    // The handover begins when the shared ports are written to the Service's status condition.
    let is_written = balancer::shared_ports(&request.service) == outcome.shared;
    let condition = balancer::condition(&request.service).filter(|_| is_written);
    let since = condition.map_or(now, |condition| condition.last_transition_time.0);
    let end = time::after(since, HANDOVER_SECONDS);
    if now < end {
        return Some(end);
    }
    outcome.ports = &outcome.ports - &outcome.shared;
    None
}

/// Describes what a port is reserved for, if this Service may not have it.
fn reserved_for(config: &LoadBalancer, request: &Request, port: Port) -> Option<&'static str> {
    let mut own = request
        .service
        .spec
        .iter()
        .flat_map(|spec| &spec.ports)
        .flatten();
    if config.node_ports.contains(&port.number)
        && !own.any(|own_port| own_port.node_port == Some(port.number.into()))
    {
        return Some("the range of node ports");
    }
    let reserved = config
        .reserved_ports
        .iter()
        .find(|reservation| reservation.0 == port);
    reserved.map(|reservation| reservation.1)
}

/// Chooses the nodes whose addresses the Service gets.
fn publish(request: &Request, nodes: &[&NodeNetwork]) -> Outcome {
    let is_wanted = |ip: &IpAddr| request.families.contains(&Family::of(*ip));
    let requested = request.requested.as_deref().unwrap_or_default();
    let mut nodes = nodes.to_vec();
    nodes.retain(|node| {
        node.public_addresses.iter().any(is_wanted)
            && requested
                .iter()
                .all(|ip| node.public_addresses.contains(ip))
    });
    if nodes.is_empty() {
        let (reason, why) = match requested.first() {
            Some(ip) => (
                "InvalidAddress",
                format!("{ip} is neither in the load balancer pool nor a Ready node's address"),
            ),
            None => (
                "NoNodes",
                format!("no Ready node has an {} address", request.families[0]),
            ),
        };
        return Outcome::pending(Mode::Nodes, reason, why);
    }
    let blocked: Vec<_> =
        (nodes.extract_if(.., |node| !node.ports_in_use.is_disjoint(&request.ports))).collect();
    let problem = blocked.first().and_then(|node| {
        let port = node.ports_in_use.intersection(&request.ports).next()?;
        let others = match blocked.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let node = &node.name;
        let why = format!(
            "port {port} is used by a program or a host port on node {node}{others}. {ADVICE}"
        );
        Some(("PortInUse", why))
    });
    // With the traffic policy `Local`, only the nodes with an endpoint are listed. If no node has
    // an endpoint, all stay listed, since some clients wait for the Service to get an address.
    let has_endpoint = |node: &&NodeNetwork| {
        (request.endpoint_nodes.as_ref()).is_none_or(|all| all.contains(&node.name))
    };
    if nodes.iter().any(has_endpoint) {
        nodes.retain(has_endpoint);
    }
    let listed = nodes.iter().take(MAX_NODES);
    let mut addresses: Vec<_> = listed
        .flat_map(|node| node.public_addresses.iter().copied())
        .filter(is_wanted)
        .collect();
    addresses.sort_by_key(|address| (!request.families[0].has(*address), *address));
    addresses.dedup();
    Outcome {
        mode: Mode::Nodes,
        addresses,
        ports: BTreeSet::new(),
        shared: BTreeSet::new(),
        problem,
    }
}
