//! Tracks the nftables tables that enforce NetworkPolicies, and computes the next transaction. This
//! module does no I/O.
//!
//! Every transaction updates the nftables sets of pod IPs, and removes the rules of deleted pods.
//! Recompiling a namespace's policies can be slow, so namespaces take turns:
//!
//! - A namespace is *stale* if its policies or local pods have changed since it was compiled.
//! - Its *turn* is the transaction that recompiles it. A transaction compiles at most one namespace
//!   that has policies, and all stale namespaces without policies.
//! - A new pod gets no traffic until its namespace's turn. A namespace with a new pod may therefore
//!   jump the queue. That never happens in two consecutive turns, so that the other namespaces are
//!   not starved.

use std::collections::{BTreeSet, VecDeque};

use super::filter::Filter;
use super::table::{Change, Table};
use super::{Machine, Objects, bridge, differences, keys_in, sets};
use crate::nftables::syntax::Syntax as _;

pub(super) struct State {
    /// The cluster's policies, pods and namespaces.
    objects: Objects,
    /// This node's addresses and local pods.
    pub machine: Machine,
    /// The compiled table of each IP family.
    pub filters: Vec<Filter>,
    /// The table for the pods' bridge, which keeps pods from bypassing `filters`.
    pub bridge: Table,
    /// The stale namespaces, longest waiting first.
    pub stale: VecDeque<String>,
    /// Whether the last transaction left out the namespaces with policies, so that a new pod in a
    /// namespace without policies did not have to wait for their compilation. This never happens
    /// twice in a row.
    skipped_last_turn: bool,
    /// Whether the last turn went to a namespace with a new pod, ahead of others that had waited
    /// longer.
    jumped_queue: bool,
}

impl State {
    /// Compiles everything. Also returns the script that replaces whatever the kernel has.
    pub fn new(objects: &Objects, machine: &Machine) -> (Self, String) {
        let mut state = Self {
            objects: objects.clone(),
            machine: machine.clone(),
            filters: machine.ranges.families().map(Filter::new).collect(),
            bridge: Table::default(),
            stale: VecDeque::new(),
            skipped_last_turn: false,
            jumped_queue: false,
        };
        let all = BTreeSet::from_iter(machine.local_pods().map(|pod| pod.namespace.clone()));
        let changes = state.compile(&Vec::from_iter(all), state.no_changes());
        (
            state,
            changes
                .iter()
                .map(|change| change.new.script(None))
                .collect(),
        )
    }

    /// Moves to the new `objects` and `machine`, and returns the script of one transaction.
    /// `machine` must have the same pod CIDRs (`ranges`) as before.
    pub fn advance(&mut self, objects: &Objects, machine: &Machine) -> String {
        let old_objects = std::mem::replace(&mut self.objects, objects.clone());
        let old_machine = std::mem::replace(&mut self.machine, machine.clone());
        let pod_deltas = sets::pod_deltas((&old_objects, &old_machine), (objects, machine));
        let mut changes = self.no_changes();
        let mut stale = BTreeSet::new();
        for (filter, change) in self.filters.iter_mut().zip(&mut changes) {
            sets::update(&mut filter.sets, &pod_deltas, filter.family, change);
            filter.forget_pods(machine, change);
            stale.extend(filter.newly_over_budget(objects).cloned());
        }
        let local = BTreeSet::from_iter(machine.local_pods().map(|pod| pod.namespace.as_str()));
        // The rules for the node's DNS server, its API load balancer and the Ingress proxies depend
        // on the labels of `kube-system` and on these addresses. Every namespace may have such
        // rules.
        let affects_all = old_objects.namespaces.get("kube-system")
            != objects.namespaces.get("kube-system")
            || (
                old_machine.dns,
                old_machine.api,
                &old_machine.api_service_addresses,
            ) != (machine.dns, machine.api, &machine.api_service_addresses);
        let policies = differences(&old_objects.policies, &objects.policies);
        let edited = policies.filter_map(|(key, _, _)| key.split('/').next());
        let pods = machine
            .pods_differing_from(&old_machine)
            .chain(old_machine.pods_differing_from(machine));
        stale.extend(
            edited
                .filter(|name| local.contains(name))
                .map(str::to_owned),
        );
        stale.extend(pods.map(|pod| pod.namespace.clone()));
        stale.extend(
            local
                .iter()
                .filter(|_| affects_all)
                .map(|name| (*name).to_owned()),
        );
        self.mark_stale(stale);
        let turn = self.next_turn();
        let changes = self.compile(&turn, changes);
        changes
            .iter()
            .map(|change| change.new.script(Some(&change.old)))
            .collect()
    }

    /// Returns the policies, as `namespace/name`, that exceed their namespace's *budget*: the limit
    /// on the cost of the namespace's rules.
    pub fn over_budget(&self) -> BTreeSet<String> {
        let namespaces = self
            .filters
            .iter()
            .flat_map(|filter| filter.namespaces.values());
        namespaces
            .flat_map(|compiled| compiled.over_budget.iter().cloned())
            .collect()
    }

    /// Marks the namespaces over their budget as stale. Their compilation stopped early, so some of
    /// their sets were never built. Nothing therefore notices when those sets would shrink enough
    /// to fit, and only a retry finds out.
    pub fn retry_over_budget(&mut self) {
        let keys = self.over_budget();
        self.mark_stale(
            keys.iter()
                .filter_map(|key| key.split('/').next())
                .map(str::to_owned)
                .collect(),
        );
    }

    fn mark_stale(&mut self, mut namespaces: BTreeSet<String>) {
        namespaces.retain(|name| !self.stale.contains(name));
        self.stale.extend(namespaces);
    }

    /// Removes and returns the stale namespaces to compile now: all that have no policy, and at
    /// most one that has policies.
    fn next_turn(&mut self) -> Vec<String> {
        // The namespaces that have a new pod, for which no rules are compiled yet.
        let mut starting = BTreeSet::new();
        for (uid, (_, pod)) in &self.machine.pods {
            let Some(pod) = pod else { continue };
            let mut compiled = self
                .filters
                .iter()
                .filter_map(|filter| filter.namespaces.get(&pod.namespace));
            if compiled.all(|compiled| !compiled.pods.contains_key(uid)) {
                starting.insert(&pod.namespace);
            }
        }
        let has_policy =
            |name: &String| self.objects.policies.range(keys_in(name)).next().is_some();
        let (mut waiting, mut turn): (Vec<_>, Vec<_>) = self.stale.drain(..).partition(has_policy);
        self.skipped_last_turn = !self.skipped_last_turn
            && !waiting.is_empty()
            && turn.iter().any(|name| starting.contains(name));
        if !self.skipped_last_turn && !waiting.is_empty() {
            let preferred = waiting.iter().position(|name| starting.contains(name));
            let index = preferred.filter(|_| !self.jumped_queue).unwrap_or(0);
            self.jumped_queue = index > 0;
            turn.push(waiting.remove(index));
        }
        self.stale = waiting.into();
        turn
    }

    /// Returns an empty change for the table of each IP family.
    fn no_changes(&self) -> Vec<Change> {
        let table = |filter: &Filter| Table::new(filter.family.ip());
        self.filters
            .iter()
            .map(|filter| Change {
                old: table(filter),
                new: table(filter),
            })
            .collect()
    }

    /// Recompiles `namespaces` in the table of each IP family, and records that in `changes`. Then
    /// appends the change of the bridge's table.
    fn compile(&mut self, namespaces: &[String], mut changes: Vec<Change>) -> Vec<Change> {
        // The IPs of the local pods that a policy selects.
        let mut isolated = BTreeSet::new();
        for (filter, change) in self.filters.iter_mut().zip(&mut changes) {
            for namespace in namespaces {
                filter.compile(namespace, (&self.objects, &self.machine), change);
            }
            isolated.extend(filter.finish(&self.machine, change));
        }
        let new = bridge::table(&self.machine, &isolated);
        let old = std::mem::replace(&mut self.bridge, new.clone());
        changes.push(Change { old, new });
        changes
    }
}
