//! `InterPodAffinity`: filters and scores nodes by the pod's affinity and anti-affinity terms, and
//! by the terms of the pods that are already on nodes.
//!
//! A [`Group`] stands for all placed pods that look the same to affinity rules.
//!
//! A scheduling attempt is aborted at `pod.deadline`, so counting stops early once that has passed.
//!
//! Upstream: `interpodaffinity/{filtering,scoring}.go`.

use std::collections::{BTreeMap, HashMap};

use super::{Filter, MAX_SCORE, Score, Verdict};
use crate::cache::affinity::PodTerm;
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::groups::Group;
use crate::cache::pod::PodView;

/// The weight with which the filter counts pods.
const UNWEIGHTED: i64 = 1;

/// Weighted counts of pods, by topology key and topology value, such as `{zone: {a: 2, b: 1}}`.
#[derive(Default)]
struct TopologyCounts<'a>(BTreeMap<&'a str, HashMap<&'a str, i64>>);

impl<'a> TopologyCounts<'a> {
    /// Adds `weight` for each pod to its node's domain. `nodes` has each node's number of pods.
    fn add(
        &mut self,
        term: &'a PodTerm,
        weight: i64,
        nodes: impl Iterator<Item = (&'a NodeView, i64)>,
    ) {
        let sums = self.0.entry(&term.topology_key).or_default();
        for (node, pods) in nodes {
            if let Some(value) = node.labels.get(&term.topology_key) {
                *sums.entry(value).or_default() += weight * pods;
            }
        }
    }

    fn get(&self, key: &str, node: &NodeView) -> i64 {
        let sum = node
            .labels
            .get(key)
            .and_then(|value| self.0.get(key)?.get(value.as_str()));
        sum.copied().unwrap_or(0)
    }

    /// Sums the counts of all topology domains that the node is in.
    fn sum_for(&self, node: &NodeView) -> i64 {
        self.0.keys().map(|key| self.get(key, node)).sum()
    }
}

fn selects(term: &PodTerm, group: &Group) -> bool {
    term.selects(&group.namespace, &group.labels)
}

/// Returns the nodes that run pods which `term` selects, with the number of those pods.
fn selected<'a>(term: &PodTerm, cluster: &'a Cluster) -> impl Iterator<Item = (&'a NodeView, i64)> {
    cluster.selected(&term.selector, term.only_namespace(), |group| {
        selects(term, group)
    })
}

/// Counts how many of these topology keys are labels of the node.
fn count_present<'a>(node: &NodeView, keys: impl Iterator<Item = &'a str>) -> i64 {
    keys.filter(|key| node.labels.contains_key(*key)).count() as i64
}

/// Counts the placed pods that match all of the pod's required affinity terms.
fn count_affinity<'a>(pod: &'a PodView, cluster: &'a Cluster) -> TopologyCounts<'a> {
    let mut counts = TopologyCounts::default();
    let terms = &pod.pod_affinity.required_affinity;
    for term in pod.deadline.until_expired(terms) {
        // Terms with the same topology key would count the same pods, so count each key once.
        if counts.0.contains_key(term.topology_key.as_str()) {
            continue;
        }
        let nodes = cluster.selected(&term.selector, term.only_namespace(), |group| {
            !pod.deadline.has_passed() && terms.iter().all(|term| selects(term, group))
        });
        counts.add(term, UNWEIGHTED, nodes);
    }
    counts
}

/// Counts the placed pods that the pod's required anti-affinity selects.
fn count_anti_affinity<'a>(pod: &'a PodView, cluster: &'a Cluster) -> TopologyCounts<'a> {
    let mut counts = TopologyCounts::default();
    let terms = &pod.pod_affinity.required_anti_affinity;
    for term in pod.deadline.until_expired(terms) {
        counts.add(term, UNWEIGHTED, selected(term, cluster));
    }
    counts
}

/// Counts the placed pods whose required anti-affinity selects the pod.
fn count_existing_anti_affinity<'a>(pod: &'a PodView, cluster: &'a Cluster) -> TopologyCounts<'a> {
    let mut counts = TopologyCounts::default();
    for (group, nodes) in cluster.groups_that_may_select(pod) {
        let terms = group.rules.required_anti_affinity.iter();
        for term in terms.filter(|term| pod.matches(term)) {
            counts.add(term, UNWEIGHTED, nodes.clone());
        }
    }
    counts
}

/// Counts the relevant pods in each topology domain once. The returned filter accepts a node if
/// each of its domains has a pod that affinity requires, and none that anti-affinity forbids.
pub fn filter<'a>(pod: &'a PodView, cluster: &'a Cluster) -> Option<Filter<'a>> {
    let objecting_counts = count_existing_anti_affinity(pod, cluster);
    let avoided_counts = count_anti_affinity(pod, cluster);
    let affinity_counts = count_affinity(pod, cluster);
    // This total counts a pod once for each topology key.
    let total_matches: i64 = affinity_counts.0.values().flat_map(HashMap::values).sum();
    let topology_key_count = affinity_counts.0.len() as i64;
    let matches_itself = pod.affinity_selects(pod);
    Some(Box::new(move |node| {
        // During preemption, `node` is a copy with victims removed and nominated pods added, while
        // the counts above still include the victims. Nominated pods may never arrive, so they
        // satisfy no affinity.
        let matching_victims = node
            .removed_pods
            .iter()
            .filter(|other| pod.affinity_selects(other))
            .count() as i64;
        // If each pod of a workload must be near another one, the first could never be scheduled.
        // So a pod that matches its own affinity may go to any node while no other pod matches.
        let only_victims_match = total_matches == matching_victims * topology_key_count;
        let is_first_match = matches_itself && only_victims_match;
        // Otherwise the node's domain must still have a matching pod once the victims are gone.
        let satisfied = |key: &&str| {
            node.labels.contains_key(*key)
                && (is_first_match || affinity_counts.get(key, node) > matching_victims)
        };
        if !affinity_counts.0.keys().all(satisfied) {
            return Verdict::unresolvable("node(s) didn't match pod affinity rules");
        }
        // For anti-affinity, both victims and nominated pods matter. `trial_delta` is the change
        // that they make to the count.
        let avoided_pods = avoided_counts.sum_for(node)
            + node.trial_delta(|other| count_present(node, pod.anti_affinity_keys(other)));
        if avoided_pods > 0 {
            return Verdict::unschedulable("node(s) didn't match pod anti-affinity rules");
        }
        let objecting_pods = objecting_counts.sum_for(node)
            + node.trial_delta(|other| count_present(node, other.anti_affinity_keys(pod)));
        if objecting_pods > 0 {
            return Verdict::unschedulable(
                "node(s) didn't satisfy existing pods anti-affinity rules",
            );
        }
        Verdict::Fits
    }))
}

/// Scores a node by the weighted counts in its topology domains. The counts come from the incoming
/// pod's preferred terms, and from the terms of placed pods that select the incoming pod.
/// Anti-affinity has negative weights.
pub fn score<'a>(pod: &'a PodView, cluster: &'a Cluster, _: &[&'a NodeView]) -> Option<Score<'a>> {
    if pod.args.ignore_existing_preferences && pod.pod_affinity.preferred.is_empty() {
        return None;
    }
    let mut counts = TopologyCounts::default();
    for (weight, term) in pod.deadline.until_expired(&pod.pod_affinity.preferred) {
        counts.add(term, *weight, selected(term, cluster));
    }
    for (group, nodes) in cluster.groups_that_may_select(pod) {
        let preferred = group
            .rules
            .preferred
            .iter()
            .map(|(weight, term)| (*weight, term));
        let required = group
            .rules
            .required_affinity
            .iter()
            .map(|term| (pod.args.hard_affinity_weight, term));
        for (weight, term) in preferred
            .chain(required)
            .filter(|(_, term)| pod.matches(term))
        {
            counts.add(term, weight, nodes.clone());
        }
    }
    if counts.0.is_empty() {
        return None;
    }
    Some(Box::new(move |node| counts.sum_for(node)))
}

/// Scales the scores so that the lowest becomes 0 and the highest 100.
pub fn normalise(scores: &mut [i64]) {
    let (min, max) = (
        scores.iter().copied().min().unwrap_or(0),
        scores.iter().copied().max().unwrap_or(0),
    );
    for score in scores {
        *score = if max == min {
            0
        } else {
            MAX_SCORE * (*score - min) / (max - min)
        };
    }
}
