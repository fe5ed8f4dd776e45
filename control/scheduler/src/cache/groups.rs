//! Indexes the *placed* pods, which are bound to a node or are being bound, for inter-pod affinity
//! and topology spread.
//!
//! A *group* is a set of pods that no selector can distinguish: they have the same namespace,
//! labels and affinity terms. Each group counts its pods by node, and is indexed by its labels. A
//! selector is then tested once for each group that the index returns, and not once for each pod:
//!
//! ```text
//! 100 replicas with app=web  ->  one group: {node-a: 60, node-b: 40}
//! ```
//!
//! Two indexes serve the two directions of affinity:
//!
//! - [`Groups::candidates`] finds the groups that a new pod's selector may match. It reads
//!   `by_label`, which lists the group above under `app=web` and under the wildcard `ANY`.
//! - [`Groups::groups_that_may_select`] finds the groups whose terms may match a new pod. It reads
//!   `by_term`, which lists a group with anti-affinity to `app=db` under `app=db`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use caravel_api::selector::{Operator, Requirement, Selector};
use indexmap::IndexMap;

use crate::cache::affinity::{PodRules, PodTerm};

type LabelHash = u64;
type NamespaceHash = u64;
type GroupId = u64;

/// The wildcard in an index key, which stands for any label or any namespace.
const ANY: u64 = 0;
/// A selector requirement with more values than this is not used to index its affinity term.
const MAX_INDEXED_VALUES: usize = 16;
/// Finding a selector's rarest requirement counts at most this many index entries for each one.
const MAX_COUNTED: usize = 16;

/// The fields of a pod that affinity and topology spread can see.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Group {
    pub namespace: String,
    pub labels: Arc<BTreeMap<String, String>>,
    pub terminating: bool,
    pub rules: Arc<PodRules>,
}

/// A group, and the nodes that its pods are on.
#[derive(Clone, Debug)]
pub struct Placed {
    pub group: Arc<Group>,
    /// The number of the group's pods on each node.
    pub nodes: IndexMap<String, i64>,
    /// The group's keys in `Groups::by_term`.
    term_keys: Vec<(LabelHash, NamespaceHash)>,
}

/// An index of groups by label and namespace. A hash collision only adds a candidate.
#[derive(Clone, Debug, Default)]
struct Index(BTreeSet<(LabelHash, NamespaceHash, GroupId)>);

impl Index {
    /// Returns the groups under `label` and `namespace`. `None` reads all namespaces, whereas
    /// `Some(ANY)` reads only the entries that were inserted with the wildcard.
    fn get(
        &self,
        label: LabelHash,
        namespace: Option<NamespaceHash>,
    ) -> impl Iterator<Item = GroupId> {
        let first = (label, namespace.unwrap_or(u64::MIN), u64::MIN);
        let last = (label, namespace.unwrap_or(u64::MAX), u64::MAX);
        self.0.range(first..=last).map(|(_, _, id)| *id)
    }
}

#[derive(Clone, Debug, Default)]
pub struct Groups {
    ids: HashMap<Arc<Group>, GroupId>,
    placed: HashMap<GroupId, Placed>,
    next_id: GroupId,
    /// Indexes the groups by their own labels.
    by_label: Index,
    /// Indexes the groups by their affinity terms. One requirement of each term is enough: a term
    /// with `app in (a,b),tier=c` is listed either under `app=a` and `app=b`, or under `tier=c`.
    by_term: Index,
    hasher: RandomState,
}

impl Groups {
    /// Counts one more pod of `group` on `node`. Returns the copy of the group that all its pods
    /// share.
    pub fn add(&mut self, group: Group, node: &str) -> Option<&Group> {
        let known = self.ids.get(&group).copied();
        let id = known.unwrap_or_else(|| self.insert(group));
        let placed = self.placed.get_mut(&id)?;
        *placed.nodes.entry(node.to_owned()).or_default() += 1;
        Some(&placed.group)
    }

    fn insert(&mut self, group: Group) -> GroupId {
        let id = self.next_id;
        self.next_id += 1;
        let namespace = self.hasher.hash_one(&group.namespace);
        for label in self.label_hashes(&group.labels) {
            self.by_label.0.insert((label, namespace, id));
        }
        let terms = group.rules.terms();
        let term_keys: Vec<_> = terms.flat_map(|term| self.term_keys(term)).collect();
        for &(label, namespace) in &term_keys {
            self.by_term.0.insert((label, namespace, id));
        }
        let group = Arc::new(group);
        self.ids.insert(group.clone(), id);
        let placed = Placed {
            group,
            nodes: IndexMap::new(),
            term_keys,
        };
        self.placed.insert(id, placed);
        id
    }

    pub fn remove(&mut self, group: &Group, node: &str) {
        let Some(&id) = self.ids.get(group) else {
            return;
        };
        let Some(placed) = self.placed.get_mut(&id) else {
            return;
        };
        match placed.nodes.get_mut(node) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(placed.nodes.swap_remove(node)),
        }
        if !placed.nodes.is_empty() {
            return;
        }
        for &(label, namespace) in &placed.term_keys {
            self.by_term.0.remove(&(label, namespace, id));
        }
        let namespace = self.hasher.hash_one(&group.namespace);
        for label in self.label_hashes(&group.labels) {
            self.by_label.0.remove(&(label, namespace, id));
        }
        self.placed.remove(&id);
        self.ids.remove(group);
    }

    /// A superset of the groups that the selector matches, in one namespace or in all.
    pub fn candidates(
        &self,
        selector: &Selector,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = &Placed> + use<'_> {
        let namespace = namespace.map(|name| self.hasher.hash_one(name));
        // A matching group satisfies every requirement, so any one requirement finds all matches.
        let mut labels_by_requirement: Vec<_> = equalities(selector)
            .map(|requirement| self.requirement_hashes(requirement))
            .collect();
        if labels_by_requirement.is_empty() {
            // Every group is indexed under `ANY`.
            labels_by_requirement.push(vec![ANY]);
        }
        // Use the requirement that matches the fewest groups. To find it without reading a long
        // list to its end, read at most `limit` entries of each list, and raise the limit until one
        // list ends.
        let mut limit = 8;
        loop {
            for labels in &labels_by_requirement {
                let ids = labels
                    .iter()
                    .flat_map(|label| self.by_label.get(*label, namespace));
                let ids: Vec<GroupId> = ids.take(limit).collect();
                if ids.len() < limit {
                    return self.resolve(ids);
                }
            }
            limit *= 4;
        }
    }

    /// Returns a superset of the groups with an affinity term that selects a pod with this
    /// namespace and these labels.
    pub fn groups_that_may_select(
        &self,
        namespace: &str,
        labels: &BTreeMap<String, String>,
    ) -> impl Iterator<Item = &Placed> + use<'_> {
        let mut ids = Vec::new();
        for label in self.label_hashes(labels) {
            for namespace in [self.hasher.hash_one(namespace), ANY] {
                ids.extend(self.by_term.get(label, Some(namespace)));
            }
        }
        self.resolve(ids)
    }

    /// Returns the groups with these IDs, each of them once.
    fn resolve(&self, mut ids: Vec<GroupId>) -> impl Iterator<Item = &Placed> + use<'_> {
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().filter_map(|id| self.placed.get(&id))
    }

    /// Returns the keys under which `by_term` lists a term. They come from the selector's rarest
    /// requirement, the one with the fewest entries so far, which keeps later lookups short. A term
    /// without a usable requirement is listed under `ANY`, which every lookup reads.
    fn term_keys(&self, term: &PodTerm) -> Vec<(LabelHash, NamespaceHash)> {
        let namespace = term.only_namespace();
        let namespace = namespace.map_or(ANY, |name| self.hasher.hash_one(name));
        let count_entries = |labels: &Vec<LabelHash>| {
            let labels = labels.iter();
            let ids = labels.flat_map(|label| self.by_term.get(*label, Some(namespace)));
            ids.take(MAX_COUNTED).count()
        };
        let rarest = equalities(&term.selector)
            .filter(|requirement| requirement.values.len() <= MAX_INDEXED_VALUES)
            .map(|requirement| self.requirement_hashes(requirement))
            .min_by_key(count_entries);
        let labels = rarest.unwrap_or_else(|| vec![ANY]).into_iter();
        labels.map(|label| (label, namespace)).collect()
    }

    /// The hash of each label, and the wildcard `ANY`.
    fn label_hashes(&self, labels: &BTreeMap<String, String>) -> Vec<LabelHash> {
        let hashes = labels.iter().map(|label| self.hasher.hash_one(label));
        hashes.chain([ANY]).collect()
    }

    /// The hash of each label that satisfies the requirement.
    fn requirement_hashes(&self, requirement: &Requirement) -> Vec<LabelHash> {
        let values = requirement.values.iter();
        values
            .map(|value| self.hasher.hash_one((&requirement.key, value)))
            .collect()
    }
}

/// The requirements that list the values which a label must have. Only these can use an index.
fn equalities(selector: &Selector) -> impl Iterator<Item = &Requirement> {
    let requirements = selector.requirements.iter();
    requirements
        .filter(|requirement| matches!(requirement.operator, Operator::Equals | Operator::In))
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn term(selector: &str, namespaces: &[&str]) -> PodTerm {
        PodTerm {
            selector: Selector::parse(selector).unwrap(),
            topology_key: "host".to_owned(),
            namespaces: namespaces.iter().map(|name| (*name).to_owned()).collect(),
            namespace_selector: namespaces.is_empty().then(Selector::everything),
        }
    }

    fn group(namespace: &str, app: &str, tier: &str, anti_affinity: PodTerm) -> Group {
        let labels = [("app", app), ("tier", tier)];
        Group {
            namespace: namespace.to_owned(),
            labels: Arc::new(labels.map(|(key, value)| (key.into(), value.into())).into()),
            terminating: false,
            rules: Arc::new(PodRules {
                required_anti_affinity: vec![anti_affinity],
                ..PodRules::default()
            }),
        }
    }

    fn random_group(random: &mut StdRng) -> Group {
        let selectors = ["", "app=a", "app in (a,b),tier=b", "app!=a", "tier", "x=y"];
        let namespaces: [&[&str]; 4] = [&[], &["a"], &["b"], &["a", "c"]];
        let anti_affinity = term(
            selectors.choose(random).unwrap(),
            namespaces.choose(random).unwrap(),
        );
        let [namespace, app, tier] = [(); 3].map(|()| *["a", "b", "c"].choose(random).unwrap());
        group(namespace, app, tier, anti_affinity)
    }

    #[test]
    fn the_index_finds_the_same_pods_as_a_full_scan() {
        let random = &mut StdRng::seed_from_u64(1);
        let mut groups = Groups::default();
        let mut pods = Vec::new();
        for _ in 0..600 {
            if !pods.is_empty() && random.random_bool(0.4) {
                let removed = pods.swap_remove(random.random_range(0..pods.len()));
                groups.remove(&removed, "n");
            } else {
                pods.push(random_group(random));
                groups.add(pods[pods.len() - 1].clone(), "n");
            }
            let incoming = random_group(random);
            let term = &incoming.rules.required_anti_affinity[0];
            let selects = |a: &Group, b: &Group| {
                a.rules.required_anti_affinity[0].selects(&b.namespace, &b.labels)
            };
            let selected = groups
                .candidates(&term.selector, term.only_namespace())
                .filter(|placed| selects(&incoming, &placed.group));
            assert_eq!(
                selected.map(|placed| placed.nodes["n"]).sum::<i64>(),
                pods.iter().filter(|pod| selects(&incoming, pod)).count() as i64
            );
            let selecting = groups
                .groups_that_may_select(&incoming.namespace, &incoming.labels)
                .filter(|placed| selects(&placed.group, &incoming));
            assert_eq!(
                selecting.map(|placed| placed.nodes["n"]).sum::<i64>(),
                pods.iter().filter(|pod| selects(pod, &incoming)).count() as i64
            );
        }
        pods.iter().for_each(|pod| groups.remove(pod, "n"));
        assert!(groups.by_label.0.is_empty() && groups.by_term.0.is_empty());
    }

    #[test]
    fn unrelated_groups_are_not_candidates() {
        let mut groups = Groups::default();
        let self_avoiding_group = |namespace: &str, tier: &str| {
            let anti_affinity = term(&format!("app=web,tier={tier}"), &[namespace]);
            group(namespace, "web", tier, anti_affinity)
        };
        for number in 0..500 {
            groups.add(self_avoiding_group("a", &format!("t{number}")), "n");
            groups.add(self_avoiding_group(&format!("n{number}"), "t7"), "n");
        }
        let incoming = self_avoiding_group("a", "t7");
        let selector = &incoming.rules.required_anti_affinity[0].selector;
        assert_eq!(groups.candidates(selector, Some("a")).count(), 1);
        // One result is the group with `tier=t7`. The other is the first group: its term is listed
        // under `app=web`, which had no entries then. Later terms are listed under their `tier`.
        assert!(groups.groups_that_may_select("a", &incoming.labels).count() <= 2);
    }
}
