//! Estimates what a Service's nftables rules cost a node, and decides which Services of a namespace
//! fit into its *budget*: the limit on their total cost. A Service that does not fit is *over
//! budget*, and gets no rules. This module does no I/O.
//!
//! One unit of cost is the time that nft takes to add one map element, about 12 microseconds.
//! `docs/project/pools.md` has the measurements. The cost is estimated without compiling the
//! Service to rules, because compiling is part of the work to be limited.
//!
//! A *destination* is one port on one address of the Service, or a node port. It is *external*
//! unless it is on the cluster IP. Each destination has its own list of endpoints, and each
//! endpoint in a list is a map element.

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

/// Estimates the cost of a Service, as the sum of its map elements, its chains and its source
/// ranges. The cost is 0 if the Service gets no rules. `inputs` holds the Service and its
/// EndpointSlices, and `machine` describes this node.
///
/// For example, a Service with only a cluster IP, one port and 16 endpoints needs no chain, and
/// costs 21: 3 `lookup_elements`, one list of 16 endpoints, and a `reading_cost` of 2.
pub(super) fn cost(inputs: &Inputs, machine: &NodeProperties, family: Family) -> usize {
    let Some(service) = inputs.service.as_deref() else {
        return 0;
    };
    let address_count = frontends::addresses(service, machine, family).len();
    let Some(spec) = service.spec.as_ref().filter(|_| address_count > 0) else {
        return 0;
    };
    let port_count = Port::of_service(service).count();
    // Count each port on every address except the cluster IP, and the node ports.
    let external_destinations =
        port_count * (address_count - 1) + reserved::node_ports(service).count();
    // The traffic policy `Local` needs a second list, with only the local endpoints.
    let lists_per_external = if balancer::is_local(service) { 2 } else { 1 };
    let endpoint_lists = port_count + external_destinations * lists_per_external;
    let endpoint_count = inputs.endpoints(family).count();
    let is_sticky = spec.session_affinity.as_deref() == Some("ClientIP");
    // With session affinity, each endpoint is in two maps.
    let elements_per_endpoint = if is_sticky { 2 } else { 1 };
    let elements_per_list = endpoint_count.min(max_endpoints_per_port(port_count, address_count))
        * elements_per_endpoint;
    // The cluster IP is in two sets, and each destination is in one verdict map.
    let lookup_elements = 2 + port_count + external_destinations;
    let reading_cost = endpoint_lists * endpoint_count / ENDPOINTS_PER_UNIT;
    let elements_cost = lookup_elements + endpoint_lists * elements_per_list + reading_cost;
    let group_count = distinct_endpoint_counts(inputs, family, port_count, endpoint_count);
    let has_external = external_destinations > 0;
    elements_cost + chains_cost(group_count, has_external, is_sticky) + source_ranges_cost(service)
}

/// Returns an upper bound on how many different endpoint counts the Service's ports have. For
/// example, ports with 3, 3 and 5 endpoints have two. If every EndpointSlice lists all ports, there
/// is only one. Otherwise each port may have its own count, from 0 to `endpoint_count`.
fn distinct_endpoint_counts(
    inputs: &Inputs,
    family: Family,
    port_count: usize,
    endpoint_count: usize,
) -> usize {
    let mut slices = inputs.slices(family);
    let is_uniform = slices.all(|slice| {
        let listed = slice.ports.as_ref();
        listed.is_none_or(|listed| listed.is_empty() || listed.len() >= port_count)
    });
    if is_uniform {
        1
    } else {
        port_count.min(endpoint_count + 1).max(1)
    }
}

/// Returns the cost of a Service's chains. The ports with the same number of endpoints form a
/// *group*, and share their chains.
fn chains_cost(group_count: usize, has_external: bool, is_sticky: bool) -> usize {
    let mut cost_per_group = 0;
    if has_external {
        // A group has up to three chains: for node ports, for other external destinations, and for
        // source ranges. Each is counted with three rules.
        cost_per_group += 3 * (CHAIN_COST + 3 * RULE_COST);
    }
    if is_sticky {
        // Session affinity needs one chain, or up to four with external destinations: for addresses
        // and for node ports, each with all endpoints and with only the local ones. Each chain has
        // six rules.
        let chain_count = if has_external { 4 } else { 1 };
        cost_per_group += chain_count * (CHAIN_COST + 6 * RULE_COST);
    }
    // Each group's endpoints are in a separate map, such as `pick/3` or `pick/5`. A map costs as
    // much as a set, but the first one is not charged.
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

/// Returns the most endpoints per port that fit into [`MAX_ELEMENTS`]. For example, 10 ports on 19
/// addresses, with their 10 node ports, are 200 destinations, so each gets 500 endpoints.
pub(super) fn max_endpoints_per_port(port_count: usize, address_count: usize) -> usize {
    (MAX_ELEMENTS / (port_count * (address_count + 1)).max(1)).clamp(1, MAX_ENDPOINTS)
}

/// Returns the limit on the endpoints per port, if the Service has more ready endpoints than that.
pub(super) fn exceeded_endpoint_limit(
    inputs: &Inputs,
    machine: &NodeProperties,
    family: Family,
) -> Option<usize> {
    let service = inputs.service.as_deref()?;
    let address_count = frontends::addresses(service, machine, family).len();
    let limit = max_endpoints_per_port(Port::of_service(service).count(), address_count);
    let ready = inputs
        .endpoints(family)
        .filter(|endpoint| is_ready(endpoint));
    (address_count > 0 && machine.proxies_services && ready.count() > limit).then_some(limit)
}

/// The costs of all Services, with one account per namespace.
#[derive(Default)]
pub(super) struct Budgets(BTreeMap<String, Account>);

#[derive(Default)]
struct Account {
    /// Each Service's creation time and cost.
    costs: BTreeMap<Key, (Option<Timestamp>, usize)>,
    total: usize,
    /// The Services that get no rules.
    over_budget: BTreeSet<Key>,
}

impl Budgets {
    pub fn is_over_budget(&self, key: &Key) -> bool {
        let account = self.0.get(namespace(key));
        account.is_some_and(|account| account.over_budget.contains(key))
    }

    /// Records the current costs of the `changed` Services. Returns every Service, changed or not,
    /// for which the result of [`Self::is_over_budget`] has flipped.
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
            let over_budget = account.find_over_budget();
            flipped.extend(
                over_budget
                    .symmetric_difference(&account.over_budget)
                    .cloned(),
            );
            account.over_budget = over_budget;
            if !account.costs.is_empty() {
                self.0.insert(name.to_owned(), account);
            }
        }
        flipped
    }
}

impl Account {
    /// Returns the Services that do not fit into the budget. Older Services have priority.
    fn find_over_budget(&self) -> BTreeSet<Key> {
        let mut over_budget = BTreeSet::new();
        if self.total <= BUDGET {
            return over_budget;
        }
        let mut by_age = Vec::from_iter(&self.costs);
        by_age.sort_by_key(|(_, (created, _))| *created);
        let mut remaining = BUDGET;
        for (key, (_, cost)) in by_age {
            if *cost <= remaining {
                remaining -= *cost;
            } else {
                over_budget.insert(key.clone());
            }
        }
        over_budget
    }
}
