//! The nftables sets of pod IPs that NetworkPolicy rules match, for one IP family. Namespaces with
//! the same selector share a set. A pod change updates the sets' elements without recompiling any
//! policy. This module does no I/O.
//!
//! A [`Peer`] is a pod, reduced to the parts that a policy can match.

use std::collections::{BTreeMap, BTreeSet};

use caravel_net::Family;
use caravel_pod::policy_feed::Peer;

use super::members::{ELEMENT_COST, Members, SET_COST};
use super::table::Change;
use super::{ClusterObjects, LocalNode, differences, keys_in};
use crate::nftables::syntax::Syntax as _;

pub(super) type Sets = BTreeMap<String, NamedSet>;

/// A named set: its definition, and its current elements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedSet {
    /// The definition: which pods belong to the set.
    members: Members,
    /// The number of pods in the namespaces that the set covers, each of which must be examined.
    candidates: usize,
    /// Each element, with the number of pods that have it. A new pod can reuse an IP while the old
    /// pod is still listed, so the number can exceed 1.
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

    /// Returns the estimated work of building the set. Each namespace that uses the set is charged
    /// this full cost against its budget. If the cost were split, one namespace could push the
    /// others over their budgets by no longer using the set.
    pub fn cost(&self, objects: &ClusterObjects) -> usize {
        objects.namespaces.len() * self.members.namespace_cost()
            + self.candidates * self.members.candidate_cost()
            + self.elements.len() * ELEMENT_COST
            + SET_COST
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

/// A pod, the version of the cluster that has the labels of its namespace, and whether to
/// [`REMOVE`] the pod from the sets or to [`ADD`] it.
pub(super) type PodDelta<'a> = (&'a Peer, &'a ClusterObjects, isize);

const REMOVE: isize = -1;
const ADD: isize = 1;

/// Returns the deltas between two versions of the cluster. A changed pod yields two: its old
/// version is removed, and its new one is added. All pods of a relabelled namespace count as
/// changed. The work is proportional to the changes.
pub(super) fn pod_deltas<'a>(
    old: (&'a ClusterObjects, &'a LocalNode),
    new: (&'a ClusterObjects, &'a LocalNode),
) -> Vec<PodDelta<'a>> {
    let (old_objects, old_node) = old;
    let (new_objects, new_node) = new;
    let relabelled = differences(&old_objects.namespaces, &new_objects.namespaces);
    let relabelled = BTreeSet::from_iter(relabelled.map(|(name, _, _)| name));
    let changed = Vec::from_iter(differences(&old_objects.pods, &new_objects.pods));
    let mut pod_deltas = Vec::new();
    // The first pass removes the old versions of pods, and the second adds the new versions. Each
    // pass also gets the other version of the `LocalNode`, to find the local pods that changed.
    let passes = [(old, new_node, REMOVE), (new, old_node, ADD)];
    for ((objects, node), other_node, sign) in passes {
        let is_relabelled = |pod: &&Peer| relabelled.contains(&pod.namespace);
        let changed_pods = changed
            .iter()
            .filter_map(|(_, before, after)| if sign == REMOVE { *before } else { *after });
        let pods_in_relabelled = relabelled
            .iter()
            .flat_map(|name| objects.pods.range(keys_in(name)));
        // Take other nodes' pods from the API's `objects`, and local pods from `node`, which is
        // more up to date. All pods of a relabelled namespace are taken, so skip its changed pods,
        // which would count twice.
        let remote = changed_pods
            .map(|pod| &**pod)
            .filter(|pod| !is_relabelled(pod))
            .chain(pods_in_relabelled.map(|(_, pod)| &**pod))
            .filter(|pod| node.is_remote(pod));
        let changed_local = node
            .pods_differing_from(other_node)
            .filter(|pod| !is_relabelled(pod));
        let local = changed_local.chain(node.local_pods().filter(is_relabelled));
        pod_deltas.extend(remote.chain(local).map(|pod| (pod, objects, sign)));
    }
    pod_deltas
}

/// Applies the deltas to every set, and records the removed elements in `change.old` and the added
/// elements in `change.new`.
pub(super) fn update(
    sets: &mut Sets,
    pod_deltas: &[PodDelta<'_>],
    family: Family,
    change: &mut Change,
) {
    for (name, set) in sets {
        // Sum the deltas of each element. If a changed pod stays a member, its -1 and 1 cancel out.
        let mut deltas = BTreeMap::<String, isize>::new();
        for (pod, objects, sign) in pod_deltas {
            if set.members.covers(objects, &pod.namespace) {
                set.candidates = set.candidates.saturating_add_signed(*sign);
                if let Some(element) = set.members.element(pod, family) {
                    *deltas.entry(element).or_default() += sign;
                }
            }
        }
        // The kernel's set changes only when an element loses its last pod, or gets its first.
        let (mut deleted, mut added) = (Vec::new(), Vec::new());
        for (element, delta) in deltas {
            let before = set.elements.remove(&element).unwrap_or(0);
            let after = before.saturating_add_signed(delta);
            if after > 0 {
                set.elements.insert(element.clone(), after);
            }
            if before > 0 && after == 0 {
                deleted.push(element);
            } else if before == 0 && after > 0 {
                added.push(element);
            }
        }
        if !deleted.is_empty() || !added.is_empty() {
            let element_type = set.element_type(family);
            change.old.add_set(name, &element_type, deleted.into_iter());
            change.new.add_set(name, &element_type, added.into_iter());
        }
    }
}
