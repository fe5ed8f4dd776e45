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

/// A pod to remove from the sets or to add to them. The parts are the pod, the old or new snapshot
/// in which to look up the labels of its namespace, and the sign [`REMOVE`] or [`ADD`].
pub(super) type PodDelta<'a> = (&'a Peer, &'a ClusterObjects, isize);

const REMOVE: isize = -1;
const ADD: isize = 1;

/// Returns the deltas that take the sets from the `old` to the `new` snapshot. The work is
/// proportional to the changes.
///
/// A pod is *affected* if it has changed, or if the labels of its namespace have. For example, a
/// pod whose label changes from `app=a` to `app=b` yields two deltas: remove the old version from
/// the sets that select `app=a`, and add the new version to those that select `app=b`.
pub(super) fn pod_deltas<'a>(
    old: (&'a ClusterObjects, &'a LocalNode),
    new: (&'a ClusterObjects, &'a LocalNode),
) -> Vec<PodDelta<'a>> {
    let (old_objects, old_node) = old;
    let (new_objects, new_node) = new;
    let relabelled_namespaces = differences(&old_objects.namespaces, &new_objects.namespaces);
    let relabelled_namespaces = BTreeSet::from_iter(relabelled_namespaces.map(|(name, _, _)| name));
    let changed_pods = Vec::from_iter(differences(&old_objects.pods, &new_objects.pods));
    let mut pod_deltas = Vec::new();
    // The first pass removes the affected pods as they are in `old`, and the second adds them as
    // they are in `new`. To find the changed local pods, a pass needs the other snapshot's node.
    let passes = [(old, new_node, REMOVE), (new, old_node, ADD)];
    for ((objects, node), node_to_compare, sign) in passes {
        let is_in_relabelled = |pod: &&Peer| relabelled_namespaces.contains(&pod.namespace);
        let changed_versions = changed_pods
            .iter()
            .filter_map(|(_, old_pod, new_pod)| if sign == REMOVE { *old_pod } else { *new_pod });
        let pods_in_relabelled = relabelled_namespaces
            .iter()
            .flat_map(|name| objects.pods.range(keys_in(name)));
        // Other nodes' pods come from the API's `objects`. The changed pods of a relabelled
        // namespace are skipped, because `pods_in_relabelled` has them too.
        let affected_remote = changed_versions
            .map(|pod| &**pod)
            .filter(|pod| !is_in_relabelled(pod))
            .chain(pods_in_relabelled.map(|(_, pod)| &**pod))
            .filter(|pod| node.is_remote(pod));
        // Local pods are selected in the same way, but come from `node`, which is more up to date.
        let changed_local = node
            .pods_differing_from(node_to_compare)
            .filter(|pod| !is_in_relabelled(pod));
        let affected_local = changed_local.chain(node.local_pods().filter(is_in_relabelled));
        pod_deltas.extend(
            affected_remote
                .chain(affected_local)
                .map(|pod| (pod, objects, sign)),
        );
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
        // Sum the signs for each element. If a changed pod stays a member, -1 and 1 cancel out.
        let mut net_changes = BTreeMap::<String, isize>::new();
        for (pod, objects, sign) in pod_deltas {
            if set.members.covers(objects, &pod.namespace) {
                set.candidates = set.candidates.saturating_add_signed(*sign);
                if let Some(element) = set.members.element(pod, family) {
                    *net_changes.entry(element).or_default() += sign;
                }
            }
        }
        // The kernel's set changes only when an element loses its last pod, or gets its first.
        let (mut deleted, mut added) = (Vec::new(), Vec::new());
        for (element, net_change) in net_changes {
            let old_count = set.elements.remove(&element).unwrap_or(0);
            let new_count = old_count.saturating_add_signed(net_change);
            if new_count > 0 {
                set.elements.insert(element.clone(), new_count);
            }
            if old_count > 0 && new_count == 0 {
                deleted.push(element);
            } else if old_count == 0 && new_count > 0 {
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
