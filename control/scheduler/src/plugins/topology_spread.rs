//! `PodTopologySpread`: spreads pods over topology domains by their `topologySpreadConstraints`. A
//! pod without constraints is spread over nodes and zones, together with the pods of its Services
//! and controller.
//!
//! Upstream: `podtopologyspread/{filtering,scoring}.go`, with the system's default constraints.

use std::collections::{HashMap, HashSet};

use super::{Filter, MAX_SCORE, Score, Verdict};
use crate::cache::affinity::SpreadRule;
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
/// The score of a node that is ignored, because it lacks a topology label.
const IGNORED: i64 = -1;

/// Returns the nodes that run pods which match a constraint, each with the number of those pods. As
/// upstream, an empty selector matches no pod.
fn matching_pods_by_node<'a>(
    rule: &SpreadRule,
    pod: &PodView,
    cluster: &'a Cluster,
) -> impl Iterator<Item = (&'a NodeView, i64)> {
    cluster.selected(&rule.selector, Some(&pod.name.namespace), |group| {
        group.namespace == pod.name.namespace
            && !group.terminating
            && !rule.selector.is_empty()
            && rule.selector.matches(&group.labels)
    })
}

/// Whether a constraint counts this node, given its `nodeAffinityPolicy` and `nodeTaintsPolicy`.
fn includes_node(rule: &SpreadRule, pod: &PodView, node: &NodeView) -> bool {
    (!rule.honor_affinity || pod.node_rules.allow(&node.name, &node.labels))
        && (!rule.honor_taints || node.untolerated(pod).next().is_none())
}

/// A `DoNotSchedule` constraint, with the numbers of pods that match it.
struct HardConstraint<'a> {
    rule: &'a SpreadRule,
    pods_by_domain: HashMap<&'a str, i64>,
    /// The lowest number of matching pods in any domain.
    lowest: i64,
    /// The lowest number in the remaining domains, if one domain with `lowest` is left out.
    second_lowest: i64,
    /// 1 if the incoming pod matches the constraint's selector, and otherwise 0.
    self_match: i64,
}

/// A `ScheduleAnyway` or default constraint, with the numbers of pods that match it.
struct SoftConstraint<'a> {
    rule: SpreadRule,
    pods_by_domain: HashMap<&'a str, i64>,
    /// The amount that each matching pod adds to a node's score.
    weight: f64,
}

/// Rejects a node if the pod would raise the skew of a `DoNotSchedule` constraint above `maxSkew`.
/// The skew is the number of matching pods in the node's domain, minus the fewest in any domain.
///
/// ```text
/// zones a, b and c have 2, 1 and 1 matching pods, and maxSkew is 1
/// zone a: 2 + 1 - 1 = 2, rejected       zones b and c: 1 + 1 - 1 = 1, accepted
/// ```
pub fn filter<'a>(pod: &'a PodView, cluster: &'a Cluster) -> Option<Filter<'a>> {
    let rules: Vec<&SpreadRule> = pod
        .spread
        .iter()
        .filter(|rule| rule.do_not_schedule)
        .collect();
    if rules.is_empty() {
        return None;
    }
    // Count the matching pods in each domain. The loops stop early if `pod.deadline` has passed.
    let mut constraints = Vec::new();
    for rule in pod.deadline.until_expired(&rules) {
        // A node is in a domain only if it has the topology labels of all these constraints.
        let domain_of = |node: &'a NodeView| {
            let has_all_keys =
                rules.len() == 1 || rules.iter().all(|rule| node.labels.contains_key(&rule.key));
            let domain = node.labels.get(&rule.key)?;
            (has_all_keys && includes_node(rule, pod, node)).then_some(domain)
        };
        let mut pods: HashMap<&str, i64> = HashMap::new();
        // Add every node with a count of zero, so that a domain without matching pods is counted.
        let nodes = cluster.nodes().map(|node| (node, 0));
        for (node, count) in pod
            .deadline
            .batched_until_expired(nodes.chain(matching_pods_by_node(rule, pod, cluster)))
        {
            if let Some(domain_name) = domain_of(node) {
                *pods.entry(domain_name).or_default() += count;
            }
        }
        // With fewer domains than `minDomains`, the minimum counts as zero.
        let has_enough_domains = rule
            .min_domains
            .is_none_or(|least| pods.len() as i64 >= least);
        let (lowest, second_lowest) = if has_enough_domains {
            two_lowest(&pods)
        } else {
            (0, 0)
        };
        constraints.push(HardConstraint {
            rule,
            pods_by_domain: pods,
            lowest,
            second_lowest,
            self_match: i64::from(rule.selector.matches(&pod.labels)),
        });
    }
    Some(Box::new(move |node| {
        for constraint in &constraints {
            let Some(domain_name) = node.labels.get(&constraint.rule.key) else {
                return Verdict::unresolvable(
                    "node(s) didn't match pod topology spread constraints (missing required label)",
                );
            };
            let stored_count = constraint
                .pods_by_domain
                .get(domain_name.as_str())
                .copied()
                .unwrap_or(0);
            let lowest_elsewhere = if stored_count == constraint.lowest {
                constraint.second_lowest
            } else {
                constraint.lowest
            };
            // During preemption, `node` is a trial copy with pods removed or added. That changes
            // this domain's count, and possibly the minimum, so both are computed anew.
            let change = node.trial_delta(|other| pod.spreads_with(constraint.rule, other).into());
            let trial_count = stored_count + change;
            let skew = trial_count + constraint.self_match - lowest_elsewhere.min(trial_count);
            if skew > constraint.rule.max_skew {
                return Verdict::unschedulable(
                    "node(s) didn't match pod topology spread constraints",
                );
            }
        }
        Verdict::Fits
    }))
}

/// Returns the lowest and the second lowest count. A missing one is `i64::MAX`.
fn two_lowest(pods_by_domain: &HashMap<&str, i64>) -> (i64, i64) {
    let (mut lowest, mut second_lowest) = (i64::MAX, i64::MAX);
    for &count in pods_by_domain.values() {
        if count < lowest {
            second_lowest = lowest;
            lowest = count;
        } else if count < second_lowest {
            second_lowest = count;
        }
    }
    (lowest, second_lowest)
}

/// Scores nodes by the `ScheduleAnyway` constraints, or by the default ones. As in upstream, each
/// constraint adds `matching pods in the domain * ln(domains + 2) + maxSkew - 1`. A lower sum is
/// better, and [`normalise`] reverses the order.
pub fn score<'a>(
    pod: &'a PodView,
    cluster: &'a Cluster,
    fitting: &[&'a NodeView],
) -> Option<Score<'a>> {
    let has_own_constraints = !pod.spread.is_empty();
    let rules: Vec<SpreadRule> = if has_own_constraints {
        pod.spread
            .iter()
            .filter(|rule| !rule.do_not_schedule)
            .cloned()
            .collect()
    } else {
        defaults(pod)
    };
    if rules.is_empty() {
        return None;
    }
    // The pod's own constraints score only nodes that have all their topology labels. The default
    // ones use whichever labels a node has.
    let is_scored = move |rules: &[SpreadRule], node: &NodeView| {
        !has_own_constraints || rules.iter().all(|rule| node.labels.contains_key(&rule.key))
    };
    let mut constraints: Vec<SoftConstraint<'a>> = Vec::new();
    for rule in pod.deadline.until_expired(&rules) {
        let scored_nodes = fitting.iter().filter(|node| is_scored(&rules, node));
        let domain_count = if rule.key == HOSTNAME {
            scored_nodes.count()
        } else {
            scored_nodes
                .filter_map(|node| node.labels.get(&rule.key))
                .collect::<HashSet<_>>()
                .len()
        };
        let mut pods: HashMap<&'a str, i64> = HashMap::new();
        for (node, count) in pod
            .deadline
            .batched_until_expired(matching_pods_by_node(rule, pod, cluster))
        {
            if let Some(domain_name) = node.labels.get(&rule.key)
                && is_scored(&rules, node)
                && includes_node(rule, pod, node)
            {
                *pods.entry(domain_name).or_default() += count;
            }
        }
        constraints.push(SoftConstraint {
            rule: rule.clone(),
            pods_by_domain: pods,
            weight: (domain_count as f64 + 2.0).ln(),
        });
    }
    Some(Box::new(move |node| {
        if !is_scored(&rules, node) {
            return IGNORED;
        }
        let mut score = 0.0;
        for SoftConstraint {
            rule,
            pods_by_domain,
            weight,
        } in &constraints
        {
            let Some(domain_name) = node.labels.get(&rule.key) else {
                continue;
            };
            let pods_in_domain = pods_by_domain
                .get(domain_name.as_str())
                .copied()
                .unwrap_or(0);
            score += pods_in_domain as f64 * weight + (rule.max_skew - 1) as f64;
        }
        score.round() as i64
    }))
}

/// The system's default constraints, for a pod of a Service or a controller.
fn defaults(pod: &PodView) -> Vec<SpreadRule> {
    // The peers are the pods of the same Services and controller.
    let Some(selector) = &pod.peer_selector else {
        return Vec::new();
    };
    [(HOSTNAME, 3), (ZONE, 5)]
        .into_iter()
        .map(|(key, max_skew)| SpreadRule {
            max_skew,
            key: key.to_owned(),
            do_not_schedule: false,
            selector: selector.clone(),
            min_domains: None,
            honor_affinity: true,
            honor_taints: false,
        })
        .collect()
}

/// Scales the scores so that fewer matching pods give a higher score. An ignored node gets 0.
pub fn normalise(scores: &mut [i64]) {
    let valid = || scores.iter().copied().filter(|score| *score != IGNORED);
    let (min, max) = (valid().min().unwrap_or(0), valid().max().unwrap_or(0));
    for score in scores {
        *score = match *score {
            IGNORED => 0,
            _ if max == 0 => MAX_SCORE,
            raw => MAX_SCORE * (max + min - raw) / max,
        };
    }
}
