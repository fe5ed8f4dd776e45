//! Applies changed pods, namespaces and policies to compiled rules, where only set elements change. Pure.
//!
//! The result equals that of compiling again. The work depends on the changed objects and on this node's sets, not on the cluster.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::members::{ELEMENT, Sources};
use super::table::Table;
use super::{Compiled, Machine, Objects, TABLE, keys_in};

/// The changes of one family's table.
#[derive(Default)]
struct Delta {
    /// By set and element: how many more pods yield it.
    elements: BTreeMap<String, BTreeMap<String, isize>>,
    /// By namespace.
    costs: BTreeMap<String, isize>,
}

/// Moves `compiled` from `old` to `new` and returns the nft commands for that. `None`, with `compiled` unchanged, if the change needs
/// a compilation.
pub(super) fn update(
    compiled: &mut Compiled,
    old: &Objects,
    new: &Objects,
    machine: &Machine,
) -> Option<String> {
    // A namespace over its budget has only part of its sets, so it is not known what would bring it back within.
    if old.policies.is_empty() || new.policies.is_empty() || !compiled.over_budget.is_empty() {
        return None;
    }
    for (key, _, _) in differences(&old.policies, &new.policies) {
        let (namespace, _) = key.split_once('/')?;
        if machine.local_pods().any(|pod| pod.namespace == namespace) {
            return None;
        }
    }
    let deltas = compiled
        .sources
        .iter()
        .map(|sources| delta(sources, old, new, machine));
    let deltas: Vec<Delta> = deltas.collect::<Option<_>>()?;
    let tables = compiled.tables.iter_mut().zip(&mut compiled.sources);
    let scripts = tables
        .zip(deltas)
        .map(|((table, sources), delta)| apply(delta, table, sources));
    Some(scripts.collect())
}

/// Each key that differs, with its old and its new value.
fn differences<'a, T: PartialEq>(
    old: &'a OrdMap<String, T>,
    new: &'a OrdMap<String, T>,
) -> impl Iterator<Item = (&'a String, Option<&'a T>, Option<&'a T>)> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Update { old, new } => (old.0, Some(old.1), Some(new.1)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
    })
}

fn delta(sources: &Sources, old: &Objects, new: &Objects, machine: &Machine) -> Option<Delta> {
    let mut delta = Delta::default();
    for (name, before, after) in differences(&old.namespaces, &new.namespaces) {
        // Rules for the node's DNS server depend on the labels of kube-system.
        if name == "kube-system" {
            return None;
        }
        let has_pods = old.pods.range(keys_in(name)).next().is_some()
            || machine.local_pods().any(|pod| pod.namespace == *name);
        for source in sources.sets.values() {
            if has_pods && source.members.covers(old, name) != source.members.covers(new, name) {
                return None;
            }
            let added = isize::from(after.is_some()) - isize::from(before.is_some());
            delta.charge(&source.payer, added, source.members.namespace_cost());
        }
    }
    for (_, before, after) in differences(&old.pods, &new.pods) {
        for (pod, objects, sign) in [(before, old, -1), (after, new, 1)] {
            let Some(pod) = pod.filter(|pod| machine.is_remote(pod)) else {
                continue;
            };
            for (name, source) in &sources.sets {
                if !source.members.covers(objects, &pod.namespace) {
                    continue;
                }
                delta.charge(&source.payer, sign, source.members.candidate_cost());
                if let Some(element) = source.members.element(pod, sources.family) {
                    delta.charge(&source.payer, sign, ELEMENT);
                    let elements = delta.elements.entry(name.clone()).or_default();
                    *elements.entry(element).or_default() += sign;
                }
            }
        }
    }
    let fits = |(namespace, cost): (&String, &isize)| {
        sources
            .budgets
            .get(namespace)
            .is_some_and(|left| left.checked_add_signed(-cost).is_some())
    };
    delta.costs.iter().all(fits).then_some(delta)
}

impl Delta {
    fn charge(&mut self, namespace: &str, sign: isize, cost: usize) {
        *self.costs.entry(namespace.to_owned()).or_default() += sign * cost.cast_signed();
    }
}

fn apply(delta: Delta, table: &mut Table, sources: &mut Sources) -> String {
    for (namespace, cost) in delta.costs {
        sources
            .budgets
            .entry(namespace)
            .and_modify(|left| *left = left.saturating_add_signed(-cost));
    }
    let mut script = String::new();
    for (name, changes) in delta.elements {
        let (Some(set), Some(source)) = (table.sets.get_mut(&name), sources.sets.get_mut(&name))
        else {
            continue;
        };
        let mut deleted = Vec::new();
        let mut added = Vec::new();
        for (element, change) in changes {
            let duplicates = source.duplicates.remove(&element).unwrap_or(0);
            let pods = (usize::from(set.elements.contains(&element)) + duplicates)
                .saturating_add_signed(change);
            if pods > 1 {
                source.duplicates.insert(element.clone(), pods - 1);
            }
            if pods == 0 && set.elements.remove(&element) {
                deleted.push(element);
            } else if pods > 0 && set.elements.insert(element.clone()) {
                added.push(element);
            }
        }
        for (verb, elements) in [("delete", deleted), ("add", added)] {
            if !elements.is_empty() {
                let elements = elements.join(", ");
                // Writing to a String cannot fail.
                let _ = writeln!(
                    script,
                    "{verb} element {} {TABLE} {name} {{ {elements} }}",
                    table.family
                );
            }
        }
    }
    script
}
