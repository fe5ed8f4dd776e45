//! Maintains the Services' nftables table of one IP family by recompiling only what has changed.
//! Does no I/O.
//!
//! No rules are stored. To compute a diff, a Service's old rules are compiled again from its old
//! `Inputs`, which are the Service and its EndpointSlices.
//!
//! The cost of a namespace's rules is limited. A Service that does not fit within that limit is
//! *refused*, and gets no rules at all.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use caravel_net::external::Record;
use caravel_net::{Family, Port};
use k8s_openapi::api::core::v1::Service;

use super::budget::{Ledger, exceeded_limit};
use super::catalog::{Catalog, Inputs, Key};
use super::compile::compile;
use super::machine::NodeProperties;
use super::rules::affinity;
use super::rules::host_ports::{self, HostPort};
use super::rules::ruleset::{Role, RuleSet, Shared};
use super::{frontends, reserved};

/// A Service's claim to an address and port. Of several claims to the same pair, the first in sort
/// order wins, so the order of the fields matters.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    ip: IpAddr,
    port: Port,
    /// How the Service uses the address, such as for a cluster IP, a node port or an external IP.
    role: Role,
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
    users: BTreeMap<Shared, usize>,
    /// The cost of each Service, and which Services are refused.
    ledger: Ledger,
    /// Whether `advance` has been called. Until then, no Service has rules.
    has_advanced: bool,
    /// The new problems, until the caller takes them.
    pub problems: Vec<Problem>,
    /// The Services that are refused or name a reserved port, each with a message that says which.
    pub declined: BTreeMap<Key, String>,
}

impl Table {
    /// Returns a table that has only the permanent rules, which exist regardless of any Service.
    pub fn new(family: Family, machine: &NodeProperties) -> Self {
        Self {
            family,
            machine: machine.clone(),
            host_ports: Vec::new(),
            claims: BTreeSet::new(),
            users: BTreeMap::new(),
            ledger: Ledger::default(),
            has_advanced: false,
            problems: Vec::new(),
            declined: BTreeMap::new(),
        }
    }

    /// Whether the permanent rules are the same on `machine`, so that the table can be kept.
    pub fn can_be_kept(&self, machine: &NodeProperties) -> bool {
        super::rules::base::base(&self.machine, self.family)
            == super::rules::base::base(machine, self.family)
    }

    /// Advances to the catalog's current state. Returns the old and the new version of the rules
    /// that may have changed. The steps are:
    ///
    /// 1. Find the Services to recompile: those that changed, those that a change of `machine`
    ///    affects, and those that have become refused or are no longer refused.
    /// 2. Collect their old and new claims, and report their problems.
    /// 3. Add the other Services that claim the same addresses and ports, because the winner may
    ///    have changed.
    /// 4. Compile the old rules, switch `self` to the new state, and compile the new rules.
    /// 5. Count the users of the shared objects.
    pub fn advance(
        &mut self,
        catalog: &Catalog,
        machine: &NodeProperties,
        host_ports: &[HostPort],
    ) -> (RuleSet, RuleSet) {
        let is_first_advance = !self.has_advanced;
        self.has_advanced = true;
        let no_inputs = Inputs::default();
        // Step 1. `catalog.before` has the previous inputs of each Service that has changed.
        let mut keys: BTreeSet<Key> = catalog.before.keys().cloned().collect();
        if is_first_advance || self.machine != *machine {
            keys.extend(self.affected_services(catalog, machine, is_first_advance));
        }
        // Returns a Service's current inputs, which are empty if it was deleted.
        let in_catalog = |key: &Key| catalog.all.get(key).unwrap_or(&no_inputs);
        let mut ledger = std::mem::take(&mut self.ledger);
        // The Services that have just become refused, or have stopped being refused.
        let refusal_changed = ledger.update(
            keys.iter().map(|key| (key, in_catalog(key))),
            machine,
            self.family,
        );
        keys.extend(refusal_changed.iter().cloned());
        // The inputs of a Service's new and old rules. A refused Service counts as absent.
        let new_inputs = |key: &Key| {
            if ledger.is_refused(key) {
                &no_inputs
            } else {
                in_catalog(key)
            }
        };
        let old_inputs = |key: &Key| {
            // The ledger has only the new state, so invert it if the refusal has just changed.
            let was_refused = ledger.is_refused(key) != refusal_changed.contains(key);
            if is_first_advance || was_refused {
                &no_inputs
            } else {
                catalog.before.get(key).unwrap_or_else(|| in_catalog(key))
            }
        };
        // Step 2.
        let (mut removed_claims, mut added_claims) = (Vec::new(), Vec::new());
        for key in &keys {
            let (old_claims, old_conflict) = self.claims_of(key, old_inputs(key), &self.machine);
            let (claims, conflict) = self.claims_of(key, new_inputs(key), machine);
            removed_claims.extend(old_claims);
            added_claims.extend(claims);
            let problem = self.too_many_endpoints(old_inputs(key), new_inputs(key), machine);
            self.problems.extend(problem);
            // `message` is `None` unless the Service is refused or names a reserved port. Such a
            // problem stays in `declined` while it lasts, but goes to `problems` only when new.
            let (reason, message, is_new) = if ledger.is_refused(key) {
                let message = format!(
                    "The Services of this namespace are too large for node {}: this one gets no traffic there",
                    machine.node
                );
                (
                    "ServiceTooLarge",
                    Some(message),
                    refusal_changed.contains(key),
                )
            } else {
                let is_new = conflict != old_conflict;
                ("PortInUse", conflict, is_new)
            };
            let (Some(message), Some(service)) = (message, &in_catalog(key).service) else {
                self.declined.remove(key);
                continue;
            };
            self.declined.insert(key.clone(), message.clone());
            if is_new {
                let service = service.clone();
                self.problems.push(Problem {
                    service,
                    reason,
                    message,
                });
            }
        }
        // Step 3.
        keys.extend(self.rivals(removed_claims.iter().chain(&added_claims)));

        // Step 4. `rules` reads the claims, the machine and the host ports from `self`. `released`
        // and `acquired` list the uses of shared objects by the old and by the new rules.
        let (mut old, released) = self.rules(keys.iter().map(|key| (key, old_inputs(key))));
        for claim in &removed_claims {
            self.claims.remove(claim);
        }
        self.claims.extend(added_claims);
        (self.machine, self.host_ports) = (machine.clone(), host_ports.to_vec());
        let (mut new, acquired) = self.rules(keys.iter().map(|key| (key, new_inputs(key))));
        self.ledger = ledger;

        // Step 5. Acquiring comes first, so that an object which stays in use is declared in
        // neither `old` nor `new`.
        self.acquire(acquired, &mut new);
        self.release(released, &mut old);
        (old, new)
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

    /// Counts new uses of shared objects. An object that gets its first user is declared in `new`,
    /// so that the caller's diff creates it.
    fn acquire(&mut self, uses: Vec<Shared>, new: &mut RuleSet) {
        for shared in uses {
            let users = self.users.entry(shared.clone()).or_default();
            *users += 1;
            if *users == 1 {
                declare(new, shared, self.family);
            }
        }
    }

    /// Counts ended uses of shared objects. An object that loses its last user is declared in
    /// `old`, so that the caller's diff deletes it.
    fn release(&mut self, uses: Vec<Shared>, old: &mut RuleSet) {
        for shared in uses {
            let users = self.users.remove(&shared).unwrap_or(0);
            if users > 1 {
                self.users.insert(shared, users - 1);
            } else {
                declare(old, shared, self.family);
            }
        }
    }

    /// Reports a Service that has just exceeded the limit on endpoints.
    fn too_many_endpoints(
        &self,
        old: &Inputs,
        new: &Inputs,
        machine: &NodeProperties,
    ) -> Option<Problem> {
        let limit = exceeded_limit(new, machine, self.family)?;
        let was_exceeded = exceeded_limit(old, &self.machine, self.family).is_some();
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

    /// Returns the Service's claims, without reserved ports. Also returns a message about the first
    /// port on this machine that the Service names but may not use.
    fn claims_of(
        &self,
        key: &Key,
        inputs: &Inputs,
        machine: &NodeProperties,
    ) -> (Vec<Claim>, Option<String>) {
        let (mut claims, mut conflict) = (Vec::new(), None);
        let Some(service) = &inputs.service else {
            return (claims, conflict);
        };
        // The record tells since when the Service has claimed each of its external IPs.
        let record = Record::of(service);
        for ((ip, port), role) in frontends::destinations(service, machine, self.family) {
            match reserved::user_of((ip, port), role, (service, &record), machine) {
                None => {
                    let since = if role == Role::External {
                        record.since(ip, port)
                    } else {
                        record.created
                    };
                    claims.push(Claim {
                        ip,
                        port,
                        role,
                        since,
                        service: key.clone(),
                    });
                }
                // The port is reserved for `user`, so the Service gets no claim. That is reported
                // only for a node port (the unspecified address) or an address of this machine.
                Some(user)
                    if conflict.is_none() && (ip.is_unspecified() || machine.has_address(ip)) =>
                {
                    let node = &machine.node;
                    conflict = Some(format!(
                        "port {port} of node {node} is used by {user}, and is not served there"
                    ));
                }
                Some(_) => {}
            }
        }
        (claims, conflict)
    }

    /// Returns the Services that claim the address and port, the winner first.
    fn claimants(&self, ip: IpAddr, port: Port) -> impl Iterator<Item = &Key> {
        let lowest = Claim {
            ip,
            port,
            role: Role::Cluster,
            since: i64::MIN,
            service: Key::new(),
        };
        self.claims
            .range(lowest..)
            .take_while(move |claim| claim.ip == ip && claim.port == port)
            .map(|claim| &claim.service)
    }

    /// Compiles these Services and the host ports. Also returns one entry for each use of a shared
    /// object.
    fn rules<'a>(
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
}

/// Adds the definition of a shared chain, map or element to `rules`.
fn declare(rules: &mut RuleSet, shared: Shared, family: Family) {
    match shared {
        Shared::Picker(picker) => picker.declare(rules, family),
        Shared::Sticky(sticky) => sticky.declare(rules, family),
        Shared::Draw(picker) => affinity::declare_draw(rules, picker, family),
        Shared::Affinity(namespace) => affinity::declare_clients(rules, &namespace, family),
        Shared::ClusterIp(ip) => rules.element("clusterips", ip.to_string(), ""),
        Shared::Hairpin(ip) => rules.element("hairpins", format!("{ip} . {ip}"), ""),
        Shared::Virtual(ip) => rules.element("virtualips", ip.to_string(), ""),
    }
}
