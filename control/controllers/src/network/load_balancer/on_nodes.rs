//! Publishes Services on the addresses of the Ready nodes. A port stays with whatever had it first. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_net::balancer::{Mode, granted_ports};
use caravel_net::external::INGRESS_PORTS;
use caravel_net::{Family, Port};

use super::nodes::NodeNetwork;
use super::request::{Outcome, Request};
use crate::settings::LoadBalancer;

/// In one Service's status.
const MAX_NODES: usize = 32;
const ADVICE: &str = "Use another port, or give the servers a --load-balancer-pool";

/// The outcomes, in the order of the `requests`, which have the oldest first.
pub(super) fn assign(
    config: &LoadBalancer,
    nodes: &[&NodeNetwork],
    has_ingress: bool,
    requests: &[&Request],
) -> Vec<Outcome> {
    let usable = Vec::from_iter(nodes.iter().copied().filter(|node| node.is_usable));
    let claims = |request: &Request, port: Port| {
        Vec::from_iter(request.families.iter().map(|it| (*it, port)))
    };
    let mut taken = BTreeSet::<(Family, Port)>::new();
    let mut granted = Vec::new();
    for request in requests {
        let mut held = &granted_ports(&request.service) & &request.ports;
        // A port that was the Service's own node port may be another's by now.
        held.retain(|port| reserved_for(config, request, *port).is_none());
        held.retain(|port| claims(request, *port).iter().all(|it| !taken.contains(it)));
        taken.extend(held.iter().flat_map(|port| claims(request, *port)));
        granted.push(held);
    }
    let mut outcomes = Vec::new();
    for (request, held) in requests.iter().zip(granted) {
        let user = |port: &Port| {
            let is_taken = claims(request, *port).iter().any(|it| taken.contains(it));
            let user = reserved_for(config, request, *port)
                .or((has_ingress && INGRESS_PORTS.contains(port))
                    .then_some("the built-in Ingress controller"))
                .or(is_taken.then_some("another Service"))?;
            Some(format!(
                "port {port} of the nodes is used by {user}. {ADVICE}"
            ))
        };
        let mut outcome = match (
            request.ports.difference(&held).find_map(user),
            &request.requested,
        ) {
            (Some(why), _) => Outcome::pending(Mode::Nodes, "PortInUse", why),
            (None, Err(why)) => Outcome::pending(Mode::Nodes, "InvalidAddress", why.clone()),
            (None, Ok(_)) => publish(request, &usable),
        };
        outcome.ports = if outcome.addresses.is_empty() {
            held
        } else {
            request.ports.clone()
        };
        taken.extend(outcome.ports.iter().flat_map(|port| claims(request, *port)));
        outcomes.push(outcome);
    }
    outcomes
}

fn reserved_for(config: &LoadBalancer, request: &Request, port: Port) -> Option<&'static str> {
    let mut own = request
        .service
        .spec
        .iter()
        .flat_map(|it| &it.ports)
        .flatten();
    if config.node_ports.contains(&port.number)
        && !own.any(|it| it.node_port == Some(port.number.into()))
    {
        return Some("the range of node ports");
    }
    let reserved = config.reserved_ports.iter().find(|it| it.0 == port);
    reserved.map(|it| it.1)
}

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
    // A Service without any endpoint keeps its addresses, for those who wait for one.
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
    addresses.sort_by_key(|it| (!request.families[0].has(*it), *it));
    addresses.dedup();
    Outcome {
        mode: Mode::Nodes,
        addresses,
        ports: BTreeSet::new(),
        problem,
    }
}
