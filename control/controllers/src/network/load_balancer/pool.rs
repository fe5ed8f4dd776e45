//! Gives each LoadBalancer Service its own address from the configured pools. A Service keeps the
//! address that it already has. This module does no I/O.
//!
//! A `Request` describes one Service, and an `Outcome` has the addresses that the Service gets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_net::Family;
use caravel_net::balancer::{self, Mode};

use super::nodes::NodeNetwork;
use super::request::{Outcome, Request};
use crate::settings::LoadBalancer;

/// Whether the Service gets its address from a pool. That needs a pool of one of its IP families. A
/// Service that requests a node's address, or the Ingresses' address, does not use a pool.
pub(super) fn serves(config: &LoadBalancer, nodes: &[&NodeNetwork], request: &Request) -> bool {
    let is_of_node = |address: &IpAddr| {
        let has_address = |node: &&NodeNetwork| node.public_addresses.contains(address);
        // The Service's current pool address does not count, even if a node reports it.
        let is_held = Mode::of(&request.service) == Some(Mode::Pool)
            && balancer::addresses(&request.service).any(|held| held == *address);
        !is_held && nodes.iter().any(has_address)
    };
    (config.pools.iter()).any(|pool| request.families.contains(&pool.family()))
        && !request.is_at_ingress_address
        && !request.requested.iter().flatten().any(is_of_node)
}

struct Allocator<'a> {
    config: &'a LoadBalancer,
    /// The addresses that must not be allocated: those of nodes, servers and the API, and those of
    /// Services that other load balancer controllers manage.
    reserved: BTreeSet<IpAddr>,
    /// The Services that use each allocated address.
    holders: BTreeMap<IpAddr, Vec<&'a Request>>,
}

/// Returns an outcome for each request, in the same order. `requests` are sorted with the oldest
/// first. `foreign` has the addresses that something else uses, such as the servers or other
/// controllers' Services.
///
/// Each of these steps runs for all Services before the next step begins:
///
/// 1. A Service keeps the addresses that it already has, if it still wants them.
/// 2. A Service gets the addresses that it requests explicitly.
/// 3. A Service gets a free address for each IP family that still lacks one. This follows step 2,
///    so that no Service is given another's requested address by chance.
/// 4. A Service gets a warning if no node can announce one of its addresses.
pub(super) fn assign(
    config: &LoadBalancer,
    nodes: &[&NodeNetwork],
    foreign: Vec<IpAddr>,
    requests: &[&Request],
) -> Vec<Outcome> {
    let of_nodes = nodes
        .iter()
        .flat_map(|node| node.internal_addresses.iter().copied());
    let mut allocator = Allocator {
        config,
        reserved: config.api_address.into_iter().collect(),
        holders: BTreeMap::new(),
    };
    // Step 1: keep the existing addresses.
    let mut outcomes = Vec::new();
    for request in requests {
        outcomes.push(allocator.keep_existing(request));
    }
    // Reserve these only after step 1. Otherwise a node could take a Service's address away by
    // reporting it as its own.
    allocator.reserved.extend(of_nodes.chain(foreign));
    // An address that a Service gives up stays in its status until the next write. Reserve it, or
    // two Services could list it at the same time.
    let listed = requests
        .iter()
        .flat_map(|request| balancer::addresses(&request.service));
    (allocator.reserved).extend(listed.filter(|address| !allocator.holders.contains_key(address)));
    // Step 2.
    for (request, outcome) in requests.iter().zip(&mut outcomes) {
        allocator.add_requested(request, outcome);
    }
    // Step 3.
    for (request, outcome) in requests.iter().zip(&mut outcomes) {
        allocator.add_free(request, outcome);
    }
    for (request, outcome) in requests.iter().zip(&mut outcomes) {
        // The address of the Service's primary IP family comes first.
        (outcome.addresses).sort_by_key(|address| !request.families[0].has(*address));
        // Step 4. A problem from an earlier step takes precedence.
        if outcome.problem.is_none() {
            let mut addresses = outcome.addresses.iter();
            outcome.problem = addresses.find_map(|address| unannounced(request, nodes, *address));
        }
    }
    outcomes
}

/// The reason and the message of a warning.
type Problem = (&'static str, String);

fn has_address_of(outcome: &Outcome, family: Family) -> bool {
    outcome.addresses.iter().any(|address| family.has(*address))
}

impl<'a> Allocator<'a> {
    /// Starts a Service's outcome with the pool addresses that it has and still wants.
    fn keep_existing(&mut self, request: &'a Request) -> Outcome {
        let mut addresses = Vec::new();
        for address in balancer::addresses(&request.service) {
            let family = Family::of(address);
            let is_wanted = Mode::of(&request.service) == Some(Mode::Pool)
                && request.families.contains(&family)
                && request
                    .requested(family)
                    .is_none_or(|requested| requested == address);
            if !is_wanted {
                continue;
            }
            match self.take(request, address) {
                Ok(()) => addresses.push(address),
                // The Service loses this address, and a later step tries to give it one.
                Err(_problem) => continue,
            }
        }
        Outcome {
            mode: Mode::Pool,
            // These two sets of ports are for Services that do not get an address of their own.
            exclusive: BTreeSet::new(),
            shared: BTreeSet::new(),
            addresses,
            problem: (request.requested.clone().err()).map(|why| ("InvalidAddress", why)),
        }
    }

    /// Adds the addresses that the Service requests and does not have yet.
    fn add_requested(&mut self, request: &'a Request, outcome: &mut Outcome) {
        if request.requested.is_err() {
            return;
        }
        for &family in &request.families {
            let Some(address) = request.requested(family) else {
                continue;
            };
            if has_address_of(outcome, family) {
                continue;
            }
            match self.take(request, address) {
                Ok(()) => outcome.addresses.push(address),
                Err(problem) => outcome.problem = Some(problem),
            }
        }
    }

    /// Adds a free address for each IP family in which the Service neither has nor requests one.
    fn add_free(&mut self, request: &'a Request, outcome: &mut Outcome) {
        if request.requested.is_err() {
            return;
        }
        for &family in &request.families {
            if request.requested(family).is_some() || has_address_of(outcome, family) {
                continue;
            }
            match self.take_any(request, family) {
                Ok(Some(address)) => outcome.addresses.push(address),
                Ok(None) => {}
                Err(problem) => outcome.problem = Some(problem),
            }
        }
    }

    /// Allocates `address`, if it is in a pool, is not reserved, and its holders may share it.
    fn take(&mut self, request: &'a Request, address: IpAddr) -> Result<(), Problem> {
        if !self.config.pools.iter().any(|pool| pool.contains(address)) {
            let why =
                format!("{address} is neither in the load balancer pool nor a node's address");
            return Err(("InvalidAddress", why));
        }
        let mut holders = self.holders.get(&address).into_iter().flatten();
        if self.reserved.contains(&address)
            || !holders.all(|holder| may_share(holder, request, address))
        {
            return Err(("AddressInUse", format!("{address} is in use")));
        }
        self.holders.entry(address).or_default().push(request);
        Ok(())
    }

    /// Allocates the first free address of an IP family. Returns `None` if the family has no pool.
    fn take_any(
        &mut self,
        request: &'a Request,
        family: Family,
    ) -> Result<Option<IpAddr>, Problem> {
        let pools = || {
            self.config
                .pools
                .iter()
                .filter(|pool| pool.family() == family)
        };
        let has_pool = pools().next().is_some();
        if !has_pool {
            return Ok(None);
        }
        let is_free = |address: &IpAddr| {
            !self.reserved.contains(address) && !self.holders.contains_key(address)
        };
        let Some(address) = pools().flat_map(|pool| pool.addresses()).find(is_free) else {
            let why = format!("the load balancer pool has no free {family} address");
            return Err(("PoolExhausted", why));
        };
        self.holders.insert(address, vec![request]);
        Ok(Some(address))
    }
}

/// Whether two Services may share an address: they must be in one namespace, both request it, and
/// use different ports. With `externalTrafficPolicy: Local`, they must also have endpoints on the
/// same nodes. As in MetalLB, that is assumed if both have that policy and the same selector.
fn may_share(a: &Request, b: &Request, address: IpAddr) -> bool {
    let requests_an_address = |request: &Request| request.requested(Family::of(address)).is_some();
    let selector = |request: &Request| request.service.spec.as_ref()?.selector.clone();
    // `endpoint_nodes` is `Some` only with the policy `Local`.
    let have_same_nodes = match (&a.endpoint_nodes, &b.endpoint_nodes) {
        (None, None) => true,
        (Some(_), Some(_)) => selector(a).is_some() && selector(a) == selector(b),
        _ => false,
    };
    a.service.metadata.namespace == b.service.metadata.namespace
        && have_same_nodes
        && requests_an_address(a)
        && requests_an_address(b)
        && a.ports.is_disjoint(&b.ports)
}

/// Returns a problem if no node can announce the address to the network, as with ARP. If some nodes
/// are on the address's network segment, only those nodes can announce it. With
/// `externalTrafficPolicy: Local`, a node also needs one of the Service's endpoints.
fn unannounced(request: &Request, nodes: &[&NodeNetwork], address: IpAddr) -> Option<Problem> {
    let is_on_segment = |node: &NodeNetwork| {
        let mut segments = node.segments.iter();
        segments.any(|segment| segment.contains(&address))
    };
    let has_segment = nodes.iter().any(|node| is_on_segment(node));
    let mut candidates = nodes.to_vec();
    candidates.retain(|node| !has_segment || is_on_segment(node));
    if let Some(names) = (request.endpoint_nodes.as_ref()).filter(|names| !names.is_empty()) {
        candidates.retain(|node| names.contains(&node.name));
    }
    // Either no node on the segment has an endpoint, or a label excludes all remaining nodes.
    let why = if candidates.is_empty() {
        has_segment.then(|| format!(
            "externalTrafficPolicy is Local, and no node on the network segment of {address} has an endpoint"
        ))
    } else {
        candidates.iter().all(|node| node.is_excluded).then(|| format!(
            "every node that could announce {address} has the label node.kubernetes.io/exclude-from-external-load-balancers"
        ))
    };
    why.map(|why| ("NotAnnounced", why))
}
