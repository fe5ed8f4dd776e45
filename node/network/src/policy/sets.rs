//! The nftables sets of pod IPs that NetworkPolicy rules match, for one IP family. Namespaces with
//! the same selector share a set. A pod change updates the sets' elements without recompiling any
//! policy. Pure.

use std::collections::{BTreeMap, BTreeSet};

use caravel_net::Family;
use caravel_pod::policy_feed::Peer;

use super::members::{ELEMENT, Members, SET};
use super::table::Change;
use super::{Machine, Objects, differences, keys_in};
use crate::nftables::syntax::Syntax as _;

pub(super) type Sets = BTreeMap<String, NamedSet>;

/// A named set: its definition, and its current elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedSet {
    members: Members,
    /// The number of pods in the namespaces that the set covers, each of which must be examined.
    candidates: usize,
    /// Each element with the number of pods that yield it, which exceeds one while an IP is reused.
    elements: BTreeMap<String, usize>,
    /// The number of namespaces whose rules refer to the set.
    pub users: usize,
}

impl NamedSet {
    pub fn new(members: Members, candidates: &[&Peer], family: Family) -> Self {
        let mut elements = BTreeMap::new();
        for element in candidates
            .iter()
            .filter_map(|pod| members.element(pod, family))
        {
            *elements.entry(element).or_default() += 1;
        }
        Self {
            members,
            candidates: candidates.len(),
            elements,
            users: 0,
        }
    }

    /// Returns the set's cost against a namespace's budget, the limit on the cost of its rules.
    /// Each namespace that uses the set is charged in full, so that whether it fits does not depend
    /// on other namespaces.
    pub fn cost(&self, objects: &Objects) -> usize {
        objects.namespaces.len() * self.members.namespace_cost()
            + self.candidates * self.members.candidate_cost()
            + self.elements.len() * ELEMENT
            + SET
    }

    pub fn elements(&self) -> impl Iterator<Item = String> {
        self.elements.keys().cloned()
    }

    pub fn element_type(&self, family: Family) -> String {
        match self.members {
            Members::Selected(_) => family.addr().to_owned(),
            Members::Port { .. } => format!("{} . inet_service", family.addr()),
        }
    }
}

/// A pod to remove from the sets (-1) or to add to them (1). The `Objects` are the old or the new
/// version respectively, and have the namespace labels to match the pod against.
pub(super) type PodDelta<'a> = (&'a Peer, &'a Objects, isize);

/// Returns the deltas between two versions of the cluster. A changed pod yields two: its old
/// version is removed, and its new one is added. All pods of a relabelled namespace count as
/// changed. The work is proportional to the changes.
pub(super) fn pod_deltas<'a>(
    old: (&'a Objects, &'a Machine),
    new: (&'a Objects, &'a Machine),
) -> Vec<PodDelta<'a>> {
    let relabelled = differences(&old.0.namespaces, &new.0.namespaces);
    let relabelled = BTreeSet::from_iter(relabelled.map(|(name, _, _)| name));
    let changed = Vec::from_iter(differences(&old.0.pods, &new.0.pods));
    let mut pod_deltas = Vec::new();
    for ((objects, machine), other, sign) in [(old, new.1, -1), (new, old.1, 1)] {
        let is_relabelled = |pod: &&Peer| relabelled.contains(&pod.namespace);
        let versions = changed
            .iter()
            .filter_map(|(_, before, after)| if sign < 0 { *before } else { *after });
        let of_relabelled = relabelled
            .iter()
            .flat_map(|name| objects.pods.range(keys_in(name)));
        let remote = (versions.map(|pod| &**pod).filter(|pod| !is_relabelled(pod)))
            .chain(of_relabelled.map(|(_, pod)| &**pod))
            .filter(|pod| machine.is_remote(pod));
        let local = (machine
            .pods_differing_from(other)
            .filter(|pod| !is_relabelled(pod)))
        .chain(machine.local_pods().filter(is_relabelled));
        pod_deltas.extend(remote.chain(local).map(|pod| (pod, objects, sign)));
    }
    pod_deltas
}

/// Applies the deltas to every set, and records the removed and added elements in `change`.
pub(super) fn update(
    sets: &mut Sets,
    pod_deltas: &[PodDelta<'_>],
    family: Family,
    change: &mut Change,
) {
    for (name, set) in sets {
        let mut deltas = BTreeMap::<String, isize>::new();
        for (pod, objects, sign) in pod_deltas {
            if set.members.covers(objects, &pod.namespace) {
                set.candidates = set.candidates.saturating_add_signed(*sign);
                if let Some(element) = set.members.element(pod, family) {
                    *deltas.entry(element).or_default() += sign;
                }
            }
        }
        let (mut deleted, mut added) = (Vec::new(), Vec::new());
        for (element, delta) in deltas {
            let before = set.elements.remove(&element).unwrap_or(0);
            let after = before.saturating_add_signed(delta);
            set.elements
                .extend((after > 0).then(|| (element.clone(), after)));
            if before > 0 && after == 0 {
                deleted.push(element);
            } else if before == 0 && after > 0 {
                added.push(element);
            }
        }
        if !deleted.is_empty() || !added.is_empty() {
            let element_type = set.element_type(family);
            change.old.set(name, &element_type, deleted.into_iter());
            change.new.set(name, &element_type, added.into_iter());
        }
    }
}
