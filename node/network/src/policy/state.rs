//! Tracks the nftables tables that enforce NetworkPolicies, and computes the next transaction. This
//! module does no I/O.
//!
//! Recompiling a namespace's policies can be slow, so a changed namespace is *stale*, and waits in
//! a queue for its *turn*: the transaction that recompiles it. [`State::advance`] builds each
//! transaction in three steps:
//!
//! 1. It updates the nftables sets of pod IPs, and removes the rules of deleted pods.
//! 2. It queues the namespaces that have become stale (`mark_stale`).
//! 3. It recompiles the namespaces whose turn it is (`next_turn` and `compile`).

use std::collections::{BTreeSet, VecDeque};

use super::filter::Filter;
use super::table::{Change, Table};
use super::{ClusterObjects, LocalNode, bridge, differences, keys_in, sets};
use crate::nftables::syntax::Syntax as _;

pub(super) struct State {
    /// The cluster's policies, pods and namespaces.
    objects: ClusterObjects,
    /// This node's addresses and local pods.
    pub machine: LocalNode,
    /// The compiled table of each IP family.
    pub filters: Vec<Filter>,
    /// The table for the pods' bridge, which keeps pods from bypassing `filters`.
    pub bridge: Table,
    /// The stale namespaces, longest waiting first.
    pub stale: VecDeque<String>,
    /// Whether `next_turn` last postponed all namespaces with policies, to start a new pod sooner.
    skipped_last_turn: bool,
    /// Whether the last turn went to a namespace with a new pod, ahead of others that had waited
    /// longer.
    jumped_queue: bool,
}

/// Returns the first part of a policy's key, `namespace/name`.
fn namespace_of(key: &str) -> &str {
    key.split('/').next().unwrap_or_default()
}

impl State {
    /// Compiles everything. Also returns the script that replaces whatever the kernel has.
    pub fn new(objects: &ClusterObjects, machine: &LocalNode) -> (Self, String) {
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
    pub fn advance(&mut self, objects: &ClusterObjects, machine: &LocalNode) -> String {
        let old_objects = std::mem::replace(&mut self.objects, objects.clone());
        let old_machine = std::mem::replace(&mut self.machine, machine.clone());
        let pod_deltas = sets::pod_deltas((&old_objects, &old_machine), (objects, machine));
        let mut changes = self.no_changes();
        let mut stale = BTreeSet::new();
        // Step 1. Each namespace has a *budget*, which limits the cost of its rules. If a growing
        // set pushes a namespace over its budget, the namespace becomes stale.
        for (filter, change) in self.filters.iter_mut().zip(&mut changes) {
            sets::update(&mut filter.sets, &pod_deltas, filter.family, change);
            filter.forget_pods(machine, change);
            stale.extend(filter.newly_over_budget(objects).cloned());
        }
        // Step 2.
        stale.extend(self.changed_namespaces(&old_objects, &old_machine));
        self.mark_stale(stale);
        // Step 3.
        let turn = self.next_turn();
        let changes = self.compile(&turn, changes);
        changes
            .iter()
            .map(|change| change.new.script(Some(&change.old)))
            .collect()
    }

    /// Returns the namespaces whose rules are affected by the changes since the given old state.
    fn changed_namespaces(
        &self,
        old_objects: &ClusterObjects,
        old_machine: &LocalNode,
    ) -> BTreeSet<String> {
        let Self {
            objects, machine, ..
        } = self;
        let mut changed = BTreeSet::new();
        // Only the namespaces with a pod on this node have rules.
        let local = BTreeSet::from_iter(machine.local_pods().map(|pod| pod.namespace.as_str()));
        for (key, _, _) in differences(&old_objects.policies, &objects.policies) {
            let namespace = namespace_of(key);
            if local.contains(namespace) {
                changed.insert(namespace.to_owned());
            }
        }
        let changed_pods = machine
            .pods_differing_from(old_machine)
            .chain(old_machine.pods_differing_from(machine));
        changed.extend(changed_pods.map(|pod| pod.namespace.clone()));
        // The rules for the node's DNS server, its API load balancer and the Ingress proxies depend
        // on the labels of `kube-system`, the IngressClasses and these addresses. Every namespace
        // may have such rules.
        let affects_all = old_objects.namespaces.get("kube-system")
            != objects.namespaces.get("kube-system")
            || old_objects.serves_traefik() != objects.serves_traefik()
            || old_machine.proxy != machine.proxy
            || old_machine.dns != machine.dns
            || old_machine.api != machine.api
            || old_machine.api_service_addresses != machine.api_service_addresses;
        if affects_all {
            changed.extend(local.into_iter().map(str::to_owned));
        }
        changed
    }

    /// Returns the policies, as `namespace/name`, that exceed their namespace's budget.
    pub fn over_budget(&self) -> BTreeSet<String> {
        let namespaces = self
            .filters
            .iter()
            .flat_map(|filter| filter.namespaces.values());
        namespaces
            .flat_map(|compiled| compiled.over_budget.iter().cloned())
            .collect()
    }

    /// Queues the namespaces that are over budget for recompilation, because they may fit by now.
    ///
    /// `advance` cannot detect that: it tracks only the sets of pod IPs that were built, and such a
    /// namespace's compilation stopped before it had built all of its sets.
    pub fn retry_over_budget(&mut self) {
        let keys = self.over_budget();
        self.mark_stale(
            keys.iter()
                .map(|key| namespace_of(key).to_owned())
                .collect(),
        );
    }

    fn mark_stale(&mut self, mut namespaces: BTreeSet<String>) {
        namespaces.retain(|name| !self.stale.contains(name));
        self.stale.extend(namespaces);
    }

    /// Removes and returns the stale namespaces to compile now: all that have no policy, and at
    /// most one that has policies. That one is normally the longest waiting.
    ///
    /// A new pod gets no traffic until its namespace's turn, so there are two exceptions. Neither
    /// applies twice in a row, so that no namespace is starved.
    ///
    /// - If the pod's namespace has no policy, all namespaces with policies are left out, so that
    ///   the transaction is quick.
    /// - If the pod's namespace has policies, it jumps the queue.
    fn next_turn(&mut self) -> Vec<String> {
        // Find the namespaces that have a new pod, which is a pod without compiled rules. Skip the
        // pods whose namespace and labels are still unknown.
        let mut with_new_pod = BTreeSet::new();
        for (uid, (_, pod)) in &self.machine.pods {
            let Some(pod) = pod else { continue };
            let mut compiled = self
                .filters
                .iter()
                .filter_map(|filter| filter.namespaces.get(&pod.namespace));
            if compiled.all(|compiled| !compiled.pods.contains_key(uid)) {
                with_new_pod.insert(&pod.namespace);
            }
        }
        let has_policy =
            |name: &String| self.objects.policies.range(keys_in(name)).next().is_some();
        let (mut with_policy, mut turn): (Vec<_>, Vec<_>) =
            self.stale.drain(..).partition(has_policy);
        // `turn` has the namespaces without a policy. If one has a new pod, postpone the others.
        let turn_has_new_pod = turn.iter().any(|name| with_new_pod.contains(name));
        let leaves_out_policies =
            turn_has_new_pod && !with_policy.is_empty() && !self.skipped_last_turn;
        self.skipped_last_turn = leaves_out_policies;
        if !leaves_out_policies && !with_policy.is_empty() {
            // A namespace with a new pod may jump the queue. Otherwise take the longest waiting.
            let first_with_new_pod = with_policy
                .iter()
                .position(|name| with_new_pod.contains(name));
            let index = match first_with_new_pod {
                Some(index) if !self.jumped_queue => index,
                _ => 0,
            };
            self.jumped_queue = index > 0;
            turn.push(with_policy.remove(index));
        }
        self.stale = with_policy.into();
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
