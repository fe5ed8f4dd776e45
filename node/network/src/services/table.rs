//! Maintains the Services' nftables table of one IP family by recompiling only what has changed.
//! This module does no I/O.
//!
//! No rules are stored. To compute a diff, [`Table::advance`] compiles a changed Service twice:
//! from its old and from its new `Inputs`, which are the Service and its EndpointSlices.
//!
//! A Service can lack rules for three reasons:
//!
//! - It is *over budget*: the rules of its namespace would cost too much. It gets no rules at all.
//! - One of its ports is *reserved*, such as port 22 of a node. That port gets no rules.
//! - A *rival* Service has won the same address and port, with a better [`Claim`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_net::external::Record;
use caravel_net::{Family, Port};
use k8s_openapi::api::core::v1::Service;

use super::budget::{Budgets, exceeded_endpoint_limit};
use super::catalog::{Catalog, Inputs, Key};
use super::compile::compile;
use super::machine::NodeProperties;
use super::rules::affinity;
use super::rules::host_ports::{self, HostPort};
use super::rules::ruleset::{AddressKind, RuleSet, Shared};
use super::{frontends, reserved};

/// A Service's claim to an address and port. Of several claims to the same pair, the first in sort
/// order wins, so the order of the fields matters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    ip: IpAddr,
    port: Port,
    kind: AddressKind,
    /// The Unix time at which the claim was made.
    since: i64,
    service: Key,
}

/// Why a Service lacks rules on this node, as the reason and message of an Event.
pub struct Problem {
    pub service: Arc<Service>,
    pub reason: &'static str,
    pub message: String,
}

pub(super) struct Table {
    pub family: Family,
    machine: NodeProperties,
    host_ports: Vec<HostPort>,
    claims: BTreeSet<Claim>,
    /// The number of users of each chain, map or element that Services share.
    reference_counts: BTreeMap<Shared, usize>,
    /// The cost of each Service, and which Services are over budget.
    budgets: Budgets,
    /// Whether `advance` has been called. Until then, no Service has rules.
    has_advanced: bool,
    /// The problems that have just begun. The caller takes them, and reports each as an Event.
    pub new_problems: Vec<Problem>,
    /// The Services that are now over budget or request a reserved port, each with a message that
    /// says which.
    pub unserved: BTreeMap<Key, String>,
}

impl Table {
    /// Returns a table that has only the permanent rules, which exist regardless of any Service.
    pub fn new(family: Family, machine: &NodeProperties) -> Self {
        Self {
            family,
            machine: machine.clone(),
            host_ports: Vec::new(),
            claims: BTreeSet::new(),
            reference_counts: BTreeMap::new(),
            budgets: Budgets::default(),
            has_advanced: false,
            new_problems: Vec::new(),
            unserved: BTreeMap::new(),
        }
    }

    /// Whether the permanent rules are the same on `machine`, so that the table can be kept.
    pub fn can_be_kept(&self, machine: &NodeProperties) -> bool {
        super::rules::base::base(&self.machine, self.family)
            == super::rules::base::base(machine, self.family)
    }

    /// Advances to the state of `catalog`, which holds all Services, and of `machine`, which
    /// describes this node. Returns the old and the new version of the rules that may have changed.
    pub fn advance(
        &mut self,
        catalog: &Catalog,
        machine: &NodeProperties,
        host_ports: &[HostPort],
    ) -> (RuleSet, RuleSet) {
        let is_first_advance = !self.has_advanced;
        self.has_advanced = true;
        let no_inputs = Inputs::default();
        // Step 1: find the Services to recompile. `catalog.before` has the previous inputs of each
        // Service that has changed.
        let mut to_recompile: BTreeSet<Key> = catalog.before.keys().cloned().collect();
        if is_first_advance || self.machine != *machine {
            to_recompile.extend(self.affected_services(catalog, machine, is_first_advance));
        }
        // Returns a Service's current inputs, which are empty if it was deleted.
        let catalog_inputs = |key: &Key| catalog.all.get(key).unwrap_or(&no_inputs);
        let mut budgets = std::mem::take(&mut self.budgets);
        // The Services that have just exceeded the budget, or that fit into it again.
        let crossed_budget = budgets.update(
            to_recompile.iter().map(|key| (key, catalog_inputs(key))),
            machine,
            self.family,
        );
        to_recompile.extend(crossed_budget.iter().cloned());
        // A Service that is over budget is compiled as if it did not exist.
        let new_inputs = |key: &Key| {
            if budgets.is_over_budget(key) {
                &no_inputs
            } else {
                catalog_inputs(key)
            }
        };
        let old_inputs = |key: &Key| {
            // `budgets` has only the new state, so invert it if the Service has just crossed.
            let was_over_budget = budgets.is_over_budget(key) != crossed_budget.contains(key);
            if is_first_advance || was_over_budget {
                &no_inputs
            } else {
                catalog
                    .before
                    .get(key)
                    .unwrap_or_else(|| catalog_inputs(key))
            }
        };
        // Step 2: collect their old and new claims, and record their problems.
        let (mut removed_claims, mut added_claims) = (Vec::new(), Vec::new());
        for key in &to_recompile {
            let (old_claims, old_port_message) =
                self.claims_of(key, old_inputs(key), &self.machine);
            let (new_claims, new_port_message) = self.claims_of(key, new_inputs(key), machine);
            removed_claims.extend(old_claims);
            added_claims.extend(new_claims);
            let problem =
                self.new_endpoint_limit_problem(old_inputs(key), new_inputs(key), machine);
            self.new_problems.extend(problem);
            // `message` is `None` unless the Service is over budget or requests a reserved port. It
            // stays in `unserved` while the cause lasts, but is added to `new_problems` only once.
            let (reason, message, is_new) = if budgets.is_over_budget(key) {
                let message = format!(
                    "The Services of this namespace are too large for node {}: this one gets no traffic there",
                    machine.node
                );
                (
                    "ServiceTooLarge",
                    Some(message),
                    crossed_budget.contains(key),
                )
            } else {
                let is_new = new_port_message != old_port_message;
                ("PortInUse", new_port_message, is_new)
            };
            let (Some(message), Some(service)) = (message, &catalog_inputs(key).service) else {
                self.unserved.remove(key);
                continue;
            };
            self.unserved.insert(key.clone(), message.clone());
            if is_new {
                let service = service.clone();
                self.new_problems.push(Problem {
                    service,
                    reason,
                    message,
                });
            }
        }
        // Step 3: recompile their rivals too, because another claim may win now.
        to_recompile.extend(self.rivals(removed_claims.iter().chain(&added_claims)));

        // Step 4: compile the old rules, switch `self` to the new state, and compile the new rules.
        // `released` and `acquired` are the shared objects that the old and the new rules use.
        let (mut old, released) =
            self.compile_services(to_recompile.iter().map(|key| (key, old_inputs(key))));
        for claim in &removed_claims {
            self.claims.remove(claim);
        }
        self.claims.extend(added_claims);
        (self.machine, self.host_ports) = (machine.clone(), host_ports.to_vec());
        let (mut new, acquired) =
            self.compile_services(to_recompile.iter().map(|key| (key, new_inputs(key))));
        self.budgets = budgets;

        // Step 5: update the reference counts. Acquiring comes first, so that an object which stays
        // in use is declared in neither `old` nor `new`.
        self.acquire(acquired, &mut new);
        self.release(released, &mut old);
        (old, new)
    }

    /// Returns the Services whose rules may differ because `machine` has changed.
    fn affected_services(
        &self,
        catalog: &Catalog,
        machine: &NodeProperties,
        is_first_advance: bool,
    ) -> Vec<Key> {
        let old = &self.machine;
        // Most fields of `machine` affect all Services. The three fields below affect only some, so
        // they are left out of the comparison by giving them their old values.
        let comparable = NodeProperties {
            occupied: old.occupied.clone(),
            bridge_addresses: old.bridge_addresses.clone(),
            unreachable_nodes: old.unreachable_nodes.clone(),
            ..machine.clone()
        };
        let affects_all = is_first_advance || *old != comparable;
        // These two fields affect only the Services that have an endpoint on a changed node.
        let paths_changed = old.bridge_addresses != machine.bridge_addresses
            || old.unreachable_nodes != machine.unreachable_nodes;
        let has_rerouted_endpoint = |inputs: &Inputs| {
            paths_changed
                && inputs.endpoints(self.family).any(|endpoint| {
                    old.bridge_address(endpoint) != machine.bridge_address(endpoint)
                        || old.reaches(endpoint) != machine.reaches(endpoint)
                })
        };
        let all = catalog.all.iter();
        // `occupied` affects only the exposed Services, which have load balancer or external IPs.
        all.filter(|(_, inputs)| {
            affects_all || inputs.is_exposed() || has_rerouted_endpoint(inputs)
        })
        .map(|(key, _)| key.clone())
        .collect()
    }

    /// Returns the Service's claims, except those to reserved ports. Also returns a message about
    /// the first reserved port that the Service requests on this machine.
    fn claims_of(
        &self,
        key: &Key,
        inputs: &Inputs,
        machine: &NodeProperties,
    ) -> (Vec<Claim>, Option<String>) {
        let (mut claims, mut port_message) = (Vec::new(), None);
        let Some(service) = &inputs.service else {
            return (claims, port_message);
        };
        // An annotation tells since when the Service has claimed each of its external IPs.
        let claim_times = Record::of(service);
        for ((ip, port), kind) in frontends::destinations(service, machine, self.family) {
            match reserved::occupant_of((ip, port), kind, (service, &claim_times), machine) {
                None => {
                    let since = if kind == AddressKind::ExternalIp {
                        claim_times.since(ip, port)
                    } else {
                        claim_times.created
                    };
                    claims.push(Claim {
                        ip,
                        port,
                        kind,
                        since,
                        service: key.clone(),
                    });
                }
                // The port is reserved, so the Service gets no claim. That is reported only for a
                // node port (the unspecified address) or an address of this machine.
                Some(occupant)
                    if port_message.is_none()
                        && (ip.is_unspecified() || machine.has_address(ip)) =>
                {
                    let node = &machine.node;
                    port_message = Some(format!(
                        "port {port} of node {node} is used by {occupant}, and is not served there"
                    ));
                }
                Some(_) => {}
            }
        }
        (claims, port_message)
    }

    /// Reports a Service that has just exceeded the limit on endpoints.
    fn new_endpoint_limit_problem(
        &self,
        old: &Inputs,
        new: &Inputs,
        machine: &NodeProperties,
    ) -> Option<Problem> {
        let limit = exceeded_endpoint_limit(new, machine, self.family)?;
        let was_exceeded = exceeded_endpoint_limit(old, &self.machine, self.family).is_some();
        if was_exceeded {
            return None;
        }
        Some(Problem {
            service: new.service.clone()?,
            reason: "TooManyEndpoints",
            message: format!(
                "Each node routes a port of this Service to only {limit} of its endpoints"
            ),
        })
    }

    /// Returns the Services that now claim the address and port of any of `claims`.
    fn rivals<'a>(&self, claims: impl Iterator<Item = &'a Claim>) -> Vec<Key> {
        let contested: BTreeSet<_> = claims.map(|claim| (claim.ip, claim.port)).collect();
        contested
            .into_iter()
            .flat_map(|(ip, port)| self.claimants(ip, port))
            .cloned()
            .collect()
    }

    /// Returns the Services that claim the address and port, the winner first.
    fn claimants(&self, ip: IpAddr, port: Port) -> impl Iterator<Item = &Key> {
        let lowest = Claim {
            ip,
            port,
            kind: AddressKind::ClusterIp,
            since: i64::MIN,
            service: Key::new(),
        };
        self.claims
            .range(lowest..)
            .take_while(move |claim| claim.ip == ip && claim.port == port)
            .map(|claim| &claim.service)
    }

    /// Compiles these Services and the host ports, with the claims and the `machine` that `self`
    /// now has. Also returns one entry for each use of a shared object.
    fn compile_services<'a>(
        &self,
        services: impl Iterator<Item = (&'a Key, &'a Inputs)>,
    ) -> (RuleSet, Vec<Shared>) {
        let (machine, family) = (&self.machine, self.family);
        let parts = services.map(|(key, inputs)| {
            compile(key, inputs, machine, family, |ip, port| {
                self.claimants(ip, port).next() == Some(key)
            })
        });
        let (mut all, mut shared) = (RuleSet::default(), Vec::new());
        for part in parts.chain([host_ports::compile(&self.host_ports, machine, family)]) {
            shared.extend(part.shared.iter().cloned());
            all.merge(part);
        }
        (all, shared)
    }

    /// Counts new uses of shared objects. An object that gets its first user is declared in `new`,
    /// so that the caller's diff creates it.
    fn acquire(&mut self, uses: Vec<Shared>, new: &mut RuleSet) {
        for shared in uses {
            let count = self.reference_counts.entry(shared.clone()).or_default();
            *count += 1;
            if *count == 1 {
                declare(new, shared, self.family);
            }
        }
    }

    /// Counts ended uses of shared objects. An object that loses its last user is declared in
    /// `old`, so that the caller's diff deletes it.
    fn release(&mut self, uses: Vec<Shared>, old: &mut RuleSet) {
        for shared in uses {
            let count = self.reference_counts.remove(&shared).unwrap_or(0);
            if count > 1 {
                self.reference_counts.insert(shared, count - 1);
            } else {
                declare(old, shared, self.family);
            }
        }
    }
}

/// Adds the definition of a shared chain, map or element to `rules`.
fn declare(rules: &mut RuleSet, shared: Shared, family: Family) {
    match shared {
        Shared::Picker(picker) => picker.declare(rules, family),
        Shared::AffinityChain(chain) => chain.declare(rules, family),
        Shared::AffinityPicker(picker) => affinity::declare_draw(rules, picker, family),
        Shared::AffinityClients(namespace) => affinity::declare_clients(rules, &namespace, family),
        Shared::ClusterIp(ip) => rules.element("clusterips", ip.to_string(), ""),
        Shared::Hairpin(ip) => rules.element("hairpins", format!("{ip} . {ip}"), ""),
        Shared::RejectsUnusedPorts(ip) => rules.element("virtualips", ip.to_string(), ""),
    }
}
