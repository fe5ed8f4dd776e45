//! Builds the nftables table that enforces NetworkPolicies for one IP family. This module does no
//! I/O.
//!
//! The table consists of each namespace's chains, the sets that namespaces share, and the `base`:
//! the base chains and verdict maps that send packets to the pods' chains.
//!
//! An update calls `forget_pods` for deleted pods, `compile` for a changed namespace, and finally
//! `finish`. Each records what it changes in a `Change`, which has the old and the new version of
//! the affected chains and sets. The nft script is later computed from the `Change`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_net::Family;

use super::compile::{Compiled, Direction, compile};
use super::members::BUDGET;
use super::sets::Sets;
use super::table::{Change, Table};
use super::{ClusterObjects, LocalNode};
use crate::nftables::syntax::Syntax as _;

const ESTABLISHED: &str = "ct state established,related accept";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Filter {
    pub family: Family,
    pub sets: Sets,
    /// The compiled namespaces that have pods on this node.
    pub namespaces: BTreeMap<String, Compiled>,
    pub base: Table,
}

impl Filter {
    pub fn new(family: Family) -> Self {
        Self {
            family,
            sets: Sets::new(),
            namespaces: BTreeMap::new(),
            base: Table::default(),
        }
    }

    /// Returns the namespaces that now exceed `BUDGET`, the limit on the estimated work to compile
    /// and load a namespace's rules. That work grows with the sets of pods that the rules refer to.
    pub fn newly_over_budget(&self, objects: &ClusterObjects) -> impl Iterator<Item = &String> {
        let newly_over_budget = self.namespaces.iter().filter(|(_, compiled)| {
            let sets = compiled.sets.iter().filter_map(|name| self.sets.get(name));
            compiled.cost + sets.map(|set| set.cost(objects)).sum::<usize>() > BUDGET
        });
        newly_over_budget.map(|(name, _)| name)
    }

    /// Removes the chains of deleted pods, without waiting for their namespace to be recompiled. A
    /// pod's chains are named after its IP, so they would clash with those of a new pod at that IP.
    pub fn forget_pods(&mut self, local_node: &LocalNode, change: &mut Change) {
        for compiled in self.namespaces.values_mut() {
            // A pod also counts as deleted if its details are unknown or it no longer has this IP.
            let is_deleted = |uid: &String, ip: &mut IpAddr| {
                let Some((_, Some(pod))) = local_node.pods.get(uid) else {
                    return true;
                };
                pod.ips().all(|current| current != *ip)
            };
            for (_, ip) in compiled.pods.extract_if(.., is_deleted) {
                for direction in Direction::BOTH {
                    let chain = compiled.table.chains.remove_entry(&direction.pod_chain(ip));
                    change.old.chains.extend(chain);
                }
            }
        }
    }

    /// Recompiles one namespace, and updates the count of namespaces that use each set.
    pub fn compile(
        &mut self,
        namespace: &str,
        inputs: (&ClusterObjects, &LocalNode),
        change: &mut Change,
    ) {
        let (compiled, new_sets) = compile(namespace, inputs, self.family, &self.sets);
        // Add the new sets that the rules use. A policy that exceeded the budget gets no rules, so
        // the sets that were already built for that policy may be unused.
        for (name, set) in new_sets
            .into_iter()
            .filter(|(name, _)| compiled.sets.contains(name))
        {
            change
                .new
                .add_set(&name, &set.element_type(self.family), set.elements());
            self.sets.insert(name, set);
        }
        let old = self.namespaces.remove(namespace).unwrap_or_default();
        // The namespace now uses the sets of its new rules, and no longer those of its old rules.
        for name in &compiled.sets {
            if let Some(set) = self.sets.get_mut(name) {
                set.users = set.users.saturating_add(1);
            }
        }
        for name in &old.sets {
            if let Some(set) = self.sets.get_mut(name) {
                set.users = set.users.saturating_sub(1);
            }
        }
        change.old.merge(old.table);
        change.new.merge(compiled.table.clone());
        if !compiled.pods.is_empty() {
            self.namespaces.insert(namespace.to_owned(), compiled);
        }
    }

    /// Completes a change: removes unused sets and rebuilds `base`. Returns the IPs of the local
    /// pods that are isolated in at least one direction.
    pub fn finish(&mut self, local_node: &LocalNode, change: &mut Change) -> BTreeSet<IpAddr> {
        for (name, _) in self.sets.extract_if(.., |_, set| set.users == 0) {
            change.new.sets.remove(&name);
            // Listing the set only in the old version deletes it.
            change.old.add_set(&name, "", std::iter::empty());
        }
        let mut base = Table::default();
        let mut isolated = BTreeSet::new();
        for (uid, (ips, pod)) in &local_node.pods {
            let Some(ip) = self.family.find(ips.iter().copied()) else {
                continue;
            };
            // Find the compiled rules of the pod's namespace. The result is `None` if the pod's
            // details are unknown, or if the rules were compiled before the pod existed.
            let compiled = pod
                .as_ref()
                .and_then(|pod| self.namespaces.get(&pod.namespace));
            let compiled = compiled.filter(|compiled| compiled.pods.contains_key(uid));
            for direction in Direction::BOTH {
                let has_chain = match compiled {
                    // A compiled pod has a chain only if a policy selects it in this direction.
                    Some(compiled) => compiled.table.chains.contains_key(&direction.pod_chain(ip)),
                    // Deny all traffic of a new pod until its labels are known and its namespace
                    // has been recompiled with that pod.
                    None => {
                        direction.isolate(&mut base, ip, Vec::new());
                        true
                    }
                };
                if has_chain {
                    isolated.insert((direction, ip));
                }
            }
        }
        add_base_chains(&mut base, &isolated, self.family);
        add_proxy_chain(&mut base, local_node, self.family);
        // The rules that allow other nodes' Ingress proxies match the set `nodes`.
        let nodes = local_node.nodes.iter().filter(|ip| self.family.has(**ip));
        base.add_set("nodes", self.family.addr(), nodes.map(IpAddr::to_string));
        change.new.merge(base.clone());
        change.old.merge(std::mem::replace(&mut self.base, base));
        isolated.into_iter().map(|(_, ip)| ip).collect()
    }
}

/// Adds the base chains and the maps that lead to the pods' chains. Egress and ingress have
/// separate base chains, so that a packet between two local pods must be accepted by both.
fn add_base_chains(table: &mut Table, isolated: &BTreeSet<(Direction, IpAddr)>, family: Family) {
    for direction in Direction::BOTH {
        let pods = isolated
            .iter()
            .filter(|(isolated_in, _)| *isolated_in == direction);
        let elements = pods.map(|(_, ip)| format!("{ip} : goto {}", direction.pod_chain(*ip)));
        let map = format!("{}-pods", direction.name());
        table.add_set(&map, &format!("{} : verdict", family.addr()), elements);
    }
    let protocol = family.ip();
    let egress = format!("{protocol} saddr vmap @egress-pods");
    // An isolated pod still needs neighbour discovery to find its gateway.
    let discovery = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept";
    if family == Family::V4 {
        table.add_base_chain("to-node", "input priority -20", &[ESTABLISHED, &egress]);
    } else {
        table.add_base_chain(
            "to-node",
            "input priority -20",
            &[discovery, ESTABLISHED, &egress],
        );
    }
    table.add_base_chain("from-pod", "forward priority -20", &[ESTABLISHED, &egress]);
    let ingress = format!("{protocol} daddr vmap @ingress-pods");
    table.add_base_chain("to-pod", "forward priority -19", &[ESTABLISHED, &ingress]);
}

/// Adds the base chain that sends the packets of this node's Ingress proxy to the pods' chains.
/// Like the forwarded packets of other proxies, they are filtered after the Services' DNAT.
fn add_proxy_chain(table: &mut Table, local_node: &LocalNode, family: Family) {
    let (sender, protocol) = (local_node.proxy.sender(family), family.ip());
    let ingress = format!("{sender}{protocol} daddr vmap @ingress-pods");
    table.add_base_chain(
        "from-proxy",
        "output priority -19",
        &[ESTABLISHED, &ingress],
    );
}
