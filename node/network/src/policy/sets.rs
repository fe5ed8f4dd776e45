//! The named sets of one IP family, which namespaces share. A pod change updates their elements
//! without recompiling any policy. Pure.

use std::collections::{BTreeMap, BTreeSet};

use caravel_net::Family;
use caravel_pod::policy_feed::Peer;

use super::members::{ELEMENT, Members, SET};
use super::table::Change;
use super::{Machine, Objects, differences, keys_in};
use crate::syntax::Syntax as _;

pub(super) type Sets = BTreeMap<String, Source>;

/// A named set: its definition, and its current elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Source {
    members: Members,
    candidates: usize,
    /// Each element with the number of pods that yield it, which exceeds one while an IP is reused.
    elements: BTreeMap<String, usize>,
    /// The number of namespaces whose rules refer to the set.
    pub users: usize,
}

impl Source {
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

    /// Each namespace that uses the set pays for all of it, so that its budget does not depend on the others.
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

/// A pod that leaves the sets (-1) or enters them (1), with the version of the objects whose
/// namespace labels apply to it.
pub(super) type Move<'a> = (&'a Peer, &'a Objects, isize);

/// Returns the moves between two versions: a changed pod leaves as it was, and enters as it is. All
/// pods of a relabelled namespace count as changed. The work is proportional to the changes.
pub(super) fn moves<'a>(
    old: (&'a Objects, &'a Machine),
    new: (&'a Objects, &'a Machine),
) -> Vec<Move<'a>> {
    let relabelled = differences(&old.0.namespaces, &new.0.namespaces);
    let relabelled = BTreeSet::from_iter(relabelled.map(|(name, _, _)| name));
    let changed = Vec::from_iter(differences(&old.0.pods, &new.0.pods));
    let mut moves = Vec::new();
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
        let local = (machine.pods_unlike(other).filter(|pod| !is_relabelled(pod)))
            .chain(machine.local_pods().filter(is_relabelled));
        moves.extend(remote.chain(local).map(|pod| (pod, objects, sign)));
    }
    moves
}

/// Applies the moves to every set, and records the removed and added elements in `change`.
pub(super) fn update(sets: &mut Sets, moves: &[Move<'_>], family: Family, change: &mut Change) {
    for (name, source) in sets {
        let mut deltas = BTreeMap::<String, isize>::new();
        for (pod, objects, sign) in moves {
            if source.members.covers(objects, &pod.namespace) {
                source.candidates = source.candidates.saturating_add_signed(*sign);
                if let Some(element) = source.members.element(pod, family) {
                    *deltas.entry(element).or_default() += sign;
                }
            }
        }
        let (mut deleted, mut added) = (Vec::new(), Vec::new());
        for (element, delta) in deltas {
            let before = source.elements.remove(&element).unwrap_or(0);
            let after = before.saturating_add_signed(delta);
            source
                .elements
                .extend((after > 0).then(|| (element.clone(), after)));
            if before > 0 && after == 0 {
                deleted.push(element);
            } else if before == 0 && after > 0 {
                added.push(element);
            }
        }
        if !deleted.is_empty() || !added.is_empty() {
            let of = source.element_type(family);
            change.old.set(name, &of, deleted.into_iter());
            change.new.set(name, &of, added.into_iter());
        }
    }
}
