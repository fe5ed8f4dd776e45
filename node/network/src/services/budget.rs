//! Estimates what a Service's nftables rules cost a node, and decides which Services of a namespace
//! fit into its *budget*: the limit on their total cost. A Service that does not fit is *refused*,
//! and gets no rules. This module does no I/O.
//!
//! One unit of cost is the time that nft takes to add one map element, about 12 microseconds.
//! `docs/project/pools.md` has the measurements. The cost is estimated without compiling the
//! Service to rules, because compiling is part of the work to be limited.

use std::collections::{BTreeMap, BTreeSet};

use caravel_net::{Family, Port, balancer};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;

use super::catalog::{Inputs, Key, namespace};
use super::endpoints::is_ready;
use super::machine::NodeProperties;
use super::rules::sources;
use super::{frontends, reserved};

/// The budget of one namespace, per IP family.
pub(super) const BUDGET: usize = 250_000;
const RULE_COST: usize = 3;
const CHAIN_COST: usize = 3;
/// A set is costly, because the kernel searches a list of all sets whenever a set is added.
const SET_COST: usize = 40;
/// An address range is costly, because nft reads all ranges back from the kernel before every later
/// transaction.
const RANGE_COST: usize = 8;
/// The number of endpoints that can be read or compared for one unit of cost.
const ENDPOINTS_PER_UNIT: usize = 8;

/// The most endpoints that a node uses for one port. If there are more, each node picks a different
/// subset, so that all of them get traffic.
const MAX_ENDPOINTS: usize = 1000;
/// The most map elements for endpoints, over all addresses and ports of a Service.
const MAX_ELEMENTS: usize = 100_000;

/// Returns the most endpoints per port that fit into [`MAX_ELEMENTS`]. Each port has a list of
/// endpoints for each address, and one more for its node port. For example, 10 ports on 19
/// addresses have 10 * 20 lists, so each list gets 500 endpoints.
pub(super) fn max_endpoints_per_port(ports: usize, addresses: usize) -> usize {
    (MAX_ELEMENTS / (ports * (addresses + 1)).max(1)).clamp(1, MAX_ENDPOINTS)
}

/// Returns the limit on the endpoints per port, if the Service has more ready endpoints than that.
/// `inputs` holds the Service and its EndpointSlices, and `machine` describes this node.
pub(super) fn exceeded_limit(
    inputs: &Inputs,
    machine: &NodeProperties,
    family: Family,
) -> Option<usize> {
    let service = inputs.service.as_deref()?;
    let addresses = frontends::addresses(service, machine, family).len();
    let limit = max_endpoints_per_port(Port::of_service(service).count(), addresses);
    let ready = inputs
        .endpoints(family)
        .filter(|endpoint| is_ready(endpoint));
    (addresses > 0 && machine.proxies_services && ready.count() > limit).then_some(limit)
}

/// Estimates the cost of a Service, as the sum of its map elements, its chains and its source
/// ranges. The cost is 0 if the Service gets no rules.
///
/// For example, a Service with only a cluster IP, one port and 16 endpoints needs no chain, and
/// costs 21: 2 for the IP, 1 for the port, 16 for the endpoints' elements, and 2 for reading them.
pub(super) fn cost(inputs: &Inputs, machine: &NodeProperties, family: Family) -> usize {
    let Some(service) = inputs.service.as_deref() else {
        return 0;
    };
    let addresses = frontends::addresses(service, machine, family).len();
    let Some(spec) = service.spec.as_ref().filter(|_| addresses > 0) else {
        return 0;
    };
    let ports = Port::of_service(service).count();
    // A *destination* is an address and port of the Service, and has one list of endpoints.
    // `external` counts those that are not on the cluster IP. With the traffic policy `Local`, each
    // of those has a second list, of the local endpoints.
    let external = ports * (addresses - 1) + reserved::node_ports(service).count();
    let lists_per_external = if balancer::is_local(service) { 2 } else { 1 };
    let lists = ports + external * lists_per_external;
    let endpoints = inputs.endpoints(family).count();
    let is_sticky = spec.session_affinity.as_deref() == Some("ClientIP");
    // With session affinity, each endpoint is in two maps.
    let maps = if is_sticky { 2 } else { 1 };
    let elements_per_list = endpoints.min(max_endpoints_per_port(ports, addresses)) * maps;
    // The cluster IP is in two sets, and each destination is in one verdict map.
    let address_elements = 2 + ports + external;
    let reading_cost = lists * endpoints / ENDPOINTS_PER_UNIT;
    let elements_cost = address_elements + lists * elements_per_list + reading_cost;
    let counts = distinct_endpoint_counts(inputs, family, ports, endpoints);
    let has_external = external > 0;
    elements_cost + chains_cost(counts, has_external, is_sticky) + source_ranges_cost(service)
}

/// Returns an upper bound on how many different endpoint counts the Service's ports have. For
/// example, ports with 3, 3 and 5 endpoints have two. If every EndpointSlice lists all ports, there
/// is only one. Otherwise each port may have its own count, from 0 to `endpoints`.
fn distinct_endpoint_counts(
    inputs: &Inputs,
    family: Family,
    ports: usize,
    endpoints: usize,
) -> usize {
    let mut slices = inputs.slices(family);
    let is_uniform = slices.all(|slice| {
        let listed = slice.ports.as_ref();
        listed.is_none_or(|listed| listed.is_empty() || listed.len() >= ports)
    });
    if is_uniform {
        1
    } else {
        ports.min(endpoints + 1).max(1)
    }
}

/// Returns the cost of a Service's chains. Ports with the same number of endpoints share a group of
/// chains, so there are `group_count` groups. Each group after the first also needs a map,
/// which costs as much as a set.
fn chains_cost(group_count: usize, has_external: bool, is_sticky: bool) -> usize {
    let mut cost_per_group = 0;
    if has_external {
        // There are up to three chains: for node ports, for other addresses, and for source ranges.
        // Each is counted with three rules.
        cost_per_group += 3 * (CHAIN_COST + 3 * RULE_COST);
    }
    if is_sticky {
        // Session affinity needs a chain of six rules. External destinations can need four: for
        // addresses and for node ports, each with all endpoints and with only the local ones.
        let chains = if has_external { 4 } else { 1 };
        cost_per_group += chains * (CHAIN_COST + 6 * RULE_COST);
    }
    group_count * cost_per_group + (group_count - 1) * SET_COST
}

/// A few `loadBalancerSourceRanges` get one rule each, and more of them get a set.
fn source_ranges_cost(service: &Service) -> usize {
    match sources::configured_ranges(service).len() {
        0 => 0,
        few @ ..=sources::MAX_RULES => CHAIN_COST + (few + 1) * RULE_COST,
        many => CHAIN_COST + SET_COST + many * RANGE_COST,
    }
}

/// The costs of all Services, with one account per namespace.
#[derive(Default)]
pub(super) struct Ledger(BTreeMap<String, Account>);

#[derive(Default)]
struct Account {
    /// Each Service's creation time and cost.
    costs: BTreeMap<Key, (Option<Timestamp>, usize)>,
    total: usize,
    /// The Services that get no rules.
    refused: BTreeSet<Key>,
}

impl Ledger {
    pub fn is_refused(&self, key: &Key) -> bool {
        let account = self.0.get(namespace(key));
        account.is_some_and(|account| account.refused.contains(key))
    }

    /// Records the current costs of the `changed` Services. Returns every Service, changed or not,
    /// that has become refused or is no longer refused.
    pub fn update<'a>(
        &mut self,
        changed: impl Iterator<Item = (&'a Key, &'a Inputs)>,
        machine: &NodeProperties,
        family: Family,
    ) -> BTreeSet<Key> {
        // Replace the cost of each changed Service. A deleted Service has none.
        let mut namespaces = BTreeSet::new();
        for (key, inputs) in changed {
            let account = self.0.entry(namespace(key).to_owned()).or_default();
            if let Some((_, old_cost)) = account.costs.remove(key) {
                account.total -= old_cost;
            }
            if let Some(service) = &inputs.service {
                let created = service
                    .metadata
                    .creation_timestamp
                    .as_ref()
                    .map(|time| time.0);
                let cost = cost(inputs, machine, family);
                account.total += cost;
                account.costs.insert(key.clone(), (created, cost));
            }
            namespaces.insert(namespace(key));
        }
        // Decide again which Services of those namespaces fit, and drop the empty accounts.
        let mut flipped = BTreeSet::new();
        for name in namespaces {
            let Some(mut account) = self.0.remove(name) else {
                continue;
            };
            let refused = account.beyond_budget();
            flipped.extend(refused.symmetric_difference(&account.refused).cloned());
            account.refused = refused;
            if !account.costs.is_empty() {
                self.0.insert(name.to_owned(), account);
            }
        }
        flipped
    }
}

impl Account {
    /// Returns the Services that do not fit into the budget. Older Services have priority.
    fn beyond_budget(&self) -> BTreeSet<Key> {
        let mut refused = BTreeSet::new();
        if self.total <= BUDGET {
            return refused;
        }
        let mut by_age = Vec::from_iter(&self.costs);
        by_age.sort_by_key(|(_, (created, _))| *created);
        let mut left = BUDGET;
        for (key, (_, cost)) in by_age {
            if *cost <= left {
                left -= *cost;
            } else {
                refused.insert(key.clone());
            }
        }
        refused
    }
}
