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
fn peers<'a>(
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

/// The matching pods in each topology domain of one constraint.
struct Domains<'a> {
    rule: &'a SpreadRule,
    pods: HashMap<&'a str, i64>,
    /// The two lowest numbers of matching pods in any domain.
    fewest: [i64; 2],
    /// 1 if the incoming pod matches the constraint's selector, and otherwise 0.
    self_match: i64,
}

pub fn filter<'a>(pod: &'a PodView, cluster: &'a Cluster) -> Option<Filter<'a>> {
    let rules: Vec<&SpreadRule> = pod
        .spread
        .iter()
        .filter(|rule| rule.do_not_schedule)
        .collect();
    if rules.is_empty() {
        return None;
    }
    let mut domains = Vec::new();
    for rule in pod.deadline.until_expired(&rules) {
        let domain_of = |node: &'a NodeView| {
            let has_all_keys =
                rules.len() == 1 || rules.iter().all(|rule| node.labels.contains_key(&rule.key));
            node.labels
                .get(&rule.key)
                .filter(|_| has_all_keys && includes_node(rule, pod, node))
        };
        let mut pods: HashMap<&str, i64> = HashMap::new();
        let nodes = cluster.nodes().map(|node| (node, 0));
        for (node, count) in pod
            .deadline
            .batched_until_expired(nodes.chain(peers(rule, pod, cluster)))
        {
            if let Some(domain_name) = domain_of(node) {
                *pods.entry(domain_name).or_default() += count;
            }
        }
        // With fewer domains than `minDomains`, the minimum counts as zero.
        let enough = rule
            .min_domains
            .is_none_or(|least| pods.len() as i64 >= least);
        let fewest = if enough {
            pods.values().fold([i64::MAX; 2], |[a, b], count| {
                [a.min(*count), b.min(a.max(*count))]
            })
        } else {
            [0; 2]
        };
        domains.push(Domains {
            rule,
            pods,
            fewest,
            self_match: i64::from(rule.selector.matches(&pod.labels)),
        });
    }
    Some(Box::new(move |node| {
        for domain in &domains {
            let Some(domain_name) = node.labels.get(&domain.rule.key) else {
                return Verdict::unresolvable(
                    "node(s) didn't match pod topology spread constraints (missing required label)",
                );
            };
            let here = domain.pods.get(domain_name.as_str()).copied().unwrap_or(0);
            // The lowest count among the other domains is the second lowest if this domain has the
            // lowest.
            let elsewhere = domain.fewest[usize::from(here == domain.fewest[0])];
            // During preemption, victims are removed from `node`, and nominated pods are added.
            // `trial_delta` is the resulting change in the number of matching pods.
            let here = here + node.trial_delta(|other| pod.spreads_with(domain.rule, other).into());
            if here + domain.self_match - elsewhere.min(here) > domain.rule.max_skew {
                return Verdict::unschedulable(
                    "node(s) didn't match pod topology spread constraints",
                );
            }
        }
        Verdict::Fits
    }))
}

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
    // Each constraint, with its weight and the matching pods in each domain.
    let mut prepared: Vec<(SpreadRule, f64, HashMap<&'a str, i64>)> = Vec::new();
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
            .batched_until_expired(peers(rule, pod, cluster))
        {
            if let Some(domain_name) = node.labels.get(&rule.key)
                && is_scored(&rules, node)
                && includes_node(rule, pod, node)
            {
                *pods.entry(domain_name).or_default() += count;
            }
        }
        prepared.push((rule.clone(), (domain_count as f64 + 2.0).ln(), pods));
    }
    Some(Box::new(move |node| {
        if !is_scored(&rules, node) {
            return IGNORED;
        }
        let mut score = 0.0;
        for (rule, weight, pods) in &prepared {
            let Some(domain_name) = node.labels.get(&rule.key) else {
                continue;
            };
            let here = pods.get(domain_name.as_str()).copied().unwrap_or(0);
            score += here as f64 * weight + (rule.max_skew - 1) as f64;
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
            some => MAX_SCORE * (max + min - some) / max,
        };
    }
}
