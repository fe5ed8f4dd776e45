//! Publishes LoadBalancer Services on the addresses of the Ready nodes. Each port of those
//! addresses can serve only one Service, and stays with the Service that had it first. This module
//! does no I/O.
//!
//! A Service gets a port in one of two ways:
//!
//! - *exclusive*: nodes forward the port to the Service's endpoints with NAT. This is usual.
//! - *shared*: the built-in Ingress proxy serves both a Gateway's Service and the Ingresses on the
//!   port. This is only for ports 80 and 443, which belong to that proxy while an Ingress exists.
//!
//! A port that changes from exclusive to shared is both for a few seconds (see [`hand_over`]).

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_api::time;
use caravel_net::balancer::{self, Mode, exclusive_ports};
use caravel_net::external::INGRESS_PORTS;
use caravel_net::{Family, Port};
use jiff::Timestamp;

use super::nodes::NodeNetwork;
use super::request::{Outcome, Request};
use crate::settings::LoadBalancer;

/// The maximum number of nodes in one Service's status.
const MAX_NODES: usize = 32;
/// When an exclusive port becomes shared, its NAT stays this long, so that the proxies can prepare.
const HANDOVER_SECONDS: i64 = 5;
const ADVICE: &str = "Use another port, or give the servers a --load-balancer-pool";

/// Returns an outcome for each request, in the same order. A request is one Service with the ports
/// and addresses that it wants, and the oldest comes first. `has_ingress` says whether the Ingress
/// proxy needs ports 80 and 443.
///
/// In a first pass, every Service keeps the ports that its status already lists, so that not even
/// an older Service can take them. In a second pass, each Service gets either all of its remaining
/// ports or, if one of them is in use, none of them and no address.
pub(super) fn assign(
    config: &LoadBalancer,
    nodes: &[&NodeNetwork],
    has_ingress: bool,
    requests: &[&Request],
) -> Vec<Outcome> {
    let usable = Vec::from_iter(nodes.iter().copied().filter(|node| node.is_usable));
    let mut assigned = AssignedPorts::default();
    // The first pass.
    let mut kept_by_request = Vec::new();
    for request in requests {
        kept_by_request.push(assigned.keep_listed_ports(config, request));
    }

    // While any port is shared, the proxy keeps its ports even without an Ingress.
    let proxy_has_ports = has_ingress || !assigned.shared.is_empty();
    // The proxy of an earlier release cannot share ports, so every node must support it.
    let proxy_accepts_gateways = proxy_has_ports && usable.iter().all(|node| node.shares_ports);
    let mut outcomes = Vec::new();
    // The second pass.
    for (request, kept) in requests.iter().zip(kept_by_request) {
        // `shareable` has the ports 80 and 443 that a Gateway's Service wants. The proxy offers
        // those that no Service shares yet.
        let offered_by_proxy = if proxy_accepts_gateways {
            &request.shareable - &assigned.shared
        } else {
            BTreeSet::new()
        };
        let mut missing_ports = request.ports.iter().filter(|port| !kept.contains(port));
        let conflict = missing_ports.find_map(|port| {
            let is_reserved_for_proxy =
                proxy_has_ports && INGRESS_PORTS.contains(port) && !offered_by_proxy.contains(port);
            assigned.conflict(config, request, *port, is_reserved_for_proxy)
        });
        let mut outcome = match conflict {
            Some(why) => Outcome::pending(Mode::Nodes, "PortInUse", why),
            None => choose_addresses(request, &usable),
        };
        // A Service keeps its old ports in any case, but gets new ones only with an address.
        outcome.exclusive = kept.exclusive;
        outcome.shared = kept.shared;
        if !outcome.addresses.is_empty() {
            assigned.shared.extend(offered_by_proxy.iter().copied());
            outcome.shared.extend(offered_by_proxy);
            outcome.exclusive.extend(&request.ports - &outcome.shared);
        }
        assigned.add_exclusive(request, &outcome.exclusive);
        outcomes.push(outcome);
    }
    outcomes
}

/// The ports that one Service keeps from its status.
struct KeptPorts {
    exclusive: BTreeSet<Port>,
    shared: BTreeSet<Port>,
}

impl KeptPorts {
    fn contains(&self, port: &Port) -> bool {
        self.exclusive.contains(port) || self.shared.contains(port)
    }
}

/// The ports that all Services have been given so far.
#[derive(Default)]
struct AssignedPorts {
    exclusive: BTreeSet<(Family, Port)>,
    /// Shared ports are not tracked by IP family, because the proxy does not distinguish families.
    shared: BTreeSet<Port>,
}

impl AssignedPorts {
    /// Gives a Service the ports that its status lists and that it still wants, unless an older
    /// Service has them.
    fn keep_listed_ports(&mut self, config: &LoadBalancer, request: &Request) -> KeptPorts {
        let mut exclusive = &exclusive_ports(&request.service) & &request.ports;
        exclusive.retain(|port| {
            reserved_for(config, request, *port).is_none()
                && !self.is_taken_exclusively(request, *port)
        });
        let mut shared = &balancer::shared_ports(&request.service) & &request.shareable;
        shared.retain(|port| !self.shared.contains(port));
        self.add_exclusive(request, &exclusive);
        self.shared.extend(shared.iter().copied());
        KeptPorts { exclusive, shared }
    }

    /// Returns a warning if the Service cannot get `port`, which it does not have yet.
    fn conflict(
        &self,
        config: &LoadBalancer,
        request: &Request,
        port: Port,
        is_reserved_for_proxy: bool,
    ) -> Option<String> {
        let user = if let Some(purpose) = reserved_for(config, request, port) {
            purpose
        } else if self.shared.contains(&port) {
            "the built-in Ingress controller and a Gateway"
        } else if is_reserved_for_proxy {
            "the built-in Ingress controller"
        } else if self.is_taken_exclusively(request, port) {
            "another Service"
        } else {
            return None;
        };
        Some(format!(
            "port {port} of the nodes is used by {user}. {ADVICE}"
        ))
    }

    /// Whether `port` is already exclusive to a Service in one of the request's IP families.
    fn is_taken_exclusively(&self, request: &Request, port: Port) -> bool {
        let mut families = request.families.iter();
        families.any(|family| self.exclusive.contains(&(*family, port)))
    }

    fn add_exclusive(&mut self, request: &Request, ports: &BTreeSet<Port>) {
        for port in ports {
            for family in &request.families {
                self.exclusive.insert((*family, *port));
            }
        }
    }
}

/// Ends the exclusive use of ports that have become shared, once [`HANDOVER_SECONDS`] have passed.
/// Until then, returns the time at which the handover ends.
///
/// ```text
///        a Gateway has port 80 alone     exclusive: 80     shared: none
/// 0 s    the first Ingress is created    exclusive: 80     shared: 80
/// 5 s    the handover ends               exclusive: none   shared: 80
/// ```
pub(super) fn hand_over(
    request: &Request,
    outcome: &mut Outcome,
    now: Timestamp,
) -> Option<Timestamp> {
    if outcome.exclusive.is_disjoint(&outcome.shared) {
        return None;
    }
    // The handover begins when the shared ports are written to the Service's status condition.
    let is_written = balancer::shared_ports(&request.service) == outcome.shared;
    let since = match balancer::condition(&request.service) {
        Some(condition) if is_written => condition.last_transition_time.0,
        _ => now,
    };
    let end = time::after(since, HANDOVER_SECONDS);
    if now < end {
        return Some(end);
    }
    outcome.exclusive = &outcome.exclusive - &outcome.shared;
    None
}

/// Describes what a port is reserved for, if this Service may not have it.
fn reserved_for(config: &LoadBalancer, request: &Request, port: Port) -> Option<&'static str> {
    // A port in the node port range is allowed only while it is the Service's own node port. Once
    // the Service releases that node port, another Service may be allocated it.
    if config.node_ports.contains(&port.number) && !is_own_node_port(request, port) {
        return Some("the range of node ports");
    }
    let reserved = config
        .reserved_ports
        .iter()
        .find(|(reserved_port, _)| *reserved_port == port);
    reserved.map(|(_, purpose)| *purpose)
}

fn is_own_node_port(request: &Request, port: Port) -> bool {
    let spec = request.service.spec.iter();
    let mut service_ports = spec.flat_map(|spec| &spec.ports).flatten();
    service_ports.any(|service_port| service_port.node_port == Some(port.number.into()))
}

/// Returns an outcome with the Service's addresses, and without ports.
fn choose_addresses(request: &Request, nodes: &[&NodeNetwork]) -> Outcome {
    match &request.requested {
        Err(why) => Outcome::pending(Mode::Nodes, "InvalidAddress", why.clone()),
        // The Ingresses have an address from the load balancer pool, and a Gateway's Service asks
        // for that same address. The Service gets it in place of the nodes' addresses.
        Ok(requested) if request.is_at_ingress_address => Outcome {
            mode: Mode::Nodes,
            addresses: requested.clone(),
            exclusive: BTreeSet::new(),
            shared: BTreeSet::new(),
            problem: None,
        },
        Ok(requested) => choose_node_addresses(request, requested, nodes),
    }
}

/// Chooses among the nodes that have all of the `requested` addresses, which may be none.
fn choose_node_addresses(
    request: &Request,
    requested: &[IpAddr],
    nodes: &[&NodeNetwork],
) -> Outcome {
    let is_wanted = |ip: &IpAddr| request.families.contains(&Family::of(*ip));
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
    // Leave out the nodes on which a program uses one of the ports.
    let (mut nodes, blocked): (Vec<&NodeNetwork>, Vec<&NodeNetwork>) = nodes
        .into_iter()
        .partition(|node| node.ports_in_use.is_disjoint(&request.ports));
    let problem = blocked_nodes_warning(request, &blocked).map(|why| ("PortInUse", why));
    // With the traffic policy `Local`, only the nodes with an endpoint are listed. If no node has
    // an endpoint, all stay listed, since some clients wait for the Service to get an address.
    if let Some(endpoint_nodes) = &request.endpoint_nodes {
        let has_endpoint = |node: &&NodeNetwork| endpoint_nodes.contains(&node.name);
        if nodes.iter().any(has_endpoint) {
            nodes.retain(has_endpoint);
        }
    }
    let listed = nodes.iter().take(MAX_NODES);
    let mut addresses: Vec<_> = listed
        .flat_map(|node| node.public_addresses.iter().copied())
        .filter(is_wanted)
        .collect();
    // The addresses of the Service's primary IP family come first.
    addresses.sort_by_key(|address| (!request.families[0].has(*address), *address));
    addresses.dedup();
    Outcome {
        mode: Mode::Nodes,
        addresses,
        exclusive: BTreeSet::new(),
        shared: BTreeSet::new(),
        problem,
    }
}

/// Names the first of the `blocked` nodes, and counts the others.
fn blocked_nodes_warning(request: &Request, blocked: &[&NodeNetwork]) -> Option<String> {
    let (first, rest) = blocked.split_first()?;
    let port = first.ports_in_use.intersection(&request.ports).next()?;
    let node = &first.name;
    let others = match rest.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    Some(format!(
        "port {port} is used by a program or a host port on node {node}{others}. {ADVICE}"
    ))
}
