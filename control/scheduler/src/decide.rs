//! Filters and scores nodes for one pod, or reports why no node is feasible. This module does no
//! I/O.
//!
//! Upstream: `pkg/scheduler/schedule_one.go`. In large clusters only some of the nodes are
//! evaluated, and each search starts where the previous one stopped.
//!
//! The scheduler calls [`search`] to find feasible nodes, and then [`best`] to choose one of them.
//! If extenders are configured, it passes their response to both as an [`ExtenderResult`].

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;
use crate::config::profile::Profile;
use crate::plugins::{Filter, Plugin, Verdict};

/// In a cluster with fewer nodes, all are evaluated (upstream's `minFeasibleNodesToFind`).
const MIN_FEASIBLE_NODES: usize = 100;

/// The plugin name that is reported when an extender rejects a node.
pub const EXTENDER: &str = "Extender";

/// Why a filter rejected one node.
#[derive(Clone, Debug, PartialEq)]
pub struct Unfit {
    pub plugin: &'static str,
    pub reasons: Vec<Cow<'static, str>>,
    /// Whether the node would be rejected even after preempting pods on it.
    pub unresolvable: bool,
}

impl Unfit {
    pub fn by_extender(reason: Option<String>, unresolvable: bool) -> Unfit {
        let reason = reason.map_or(
            "node(s) were not accepted by an extender".into(),
            Cow::Owned,
        );
        Unfit {
            plugin: EXTENDER,
            reasons: vec![reason],
            unresolvable,
        }
    }
}

/// The filter results and scores of the extenders, by node.
#[derive(Debug, Default)]
pub struct ExtenderResult {
    /// The nodes that the extenders accept, with their summed scores.
    pub scores: HashMap<String, i64>,
    pub refused: HashMap<String, Unfit>,
}

impl ExtenderResult {
    fn evaluate(&self, node: &str) -> Option<Unfit> {
        // A node that the extenders neither accepted nor refused counts as refused.
        if self.scores.contains_key(node) {
            return None;
        }
        match self.refused.get(node) {
            Some(unfit) => Some(unfit.clone()),
            None => {
                let unresolvable = true;
                Some(Unfit::by_extender(None, unresolvable))
            }
        }
    }
}

/// The nodes that passed all filters; at least one.
pub struct FeasibleNodes<'a> {
    pub nodes: Vec<&'a NodeView>,
    /// The number of nodes that were evaluated. The next search starts after them.
    pub evaluated: usize,
}

/// Why no node is feasible for the pod (upstream's `FitError`).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Refusal {
    /// The number of nodes in the cluster.
    pub node_count: usize,
    /// A reason that applies to the pod as a whole, found before any node was evaluated.
    pub pod_reason: Option<Cow<'static, str>>,
    /// Why each node was rejected, by the node's name.
    pub verdicts: BTreeMap<String, Unfit>,
    /// The number of nodes that were skipped because the pod's node affinity lists other nodes by
    /// name.
    pub skipped_by_affinity: usize,
}

/// The filters that apply to one pod, prepared for it.
pub struct Filters<'a>(Vec<(&'static Plugin, Filter<'a>)>);

impl<'a> Filters<'a> {
    pub fn new(profile: &Profile, pod: &'a PodView, cluster: &'a Cluster) -> Self {
        // A plugin is skipped if it has no filter, or if its filter does not apply to this pod.
        let prepare = |plugin: &&'static Plugin| {
            let build_filter = plugin.filter?;
            let filter = build_filter(pod, cluster)?;
            Some((*plugin, filter))
        };
        Filters(profile.filters.iter().filter_map(prepare).collect())
    }

    pub fn refusals(&self, node: &NodeView) -> impl Iterator<Item = (&'static Plugin, Unfit)> {
        self.0
            .iter()
            .filter_map(move |(plugin, filter)| match filter(node) {
                Verdict::Fits => None,
                Verdict::Unfit {
                    reasons,
                    unresolvable,
                } => Some((
                    *plugin,
                    Unfit {
                        plugin: plugin.name,
                        reasons,
                        unresolvable,
                    },
                )),
            })
    }

    /// Returns the first filter's rejection of the node, or `None` if it passes all of them.
    pub fn evaluate(&self, node: &NodeView) -> Option<Unfit> {
        self.refusals(node).next().map(|(_, unfit)| unfit)
    }
}

/// Evaluates nodes until enough are feasible. It starts at the pod's nominated node, or else at
/// `start`, which rotates from pod to pod.
pub fn search<'a>(
    profile: &Profile,
    pod: &PodView,
    cluster: &'a Cluster,
    start: usize,
    extender_result: Option<&ExtenderResult>,
) -> Result<FeasibleNodes<'a>, Refusal> {
    let mut refusal = Refusal {
        node_count: cluster.nodes().len(),
        ..Refusal::default()
    };
    if let Some(why) = unusable_claim(profile, pod) {
        refusal.pod_reason = Some(Cow::Owned(why));
        return Err(refusal);
    }
    // If the pod's node affinity lists nodes by name, only those nodes are candidates, and `named`
    // holds their positions in `cluster`. The list is empty if the affinity's terms contradict each
    // other.
    let mut named: Option<Vec<usize>> = None;
    if let Some(only) = pod.node_rules.only()
        && profile.filters_by("NodeAffinity")
    {
        if only.is_empty() {
            refusal.pod_reason = Some(Cow::Borrowed("pod affinity terms conflict"));
            return Err(refusal);
        }
        named = Some(
            only.into_iter()
                .filter_map(|name| cluster.position(name))
                .collect(),
        );
    }
    let count = named.as_ref().map_or(refusal.node_count, Vec::len);
    refusal.skipped_by_affinity = refusal.node_count - count;
    // From here on, an index counts the candidates: the named nodes, or else all nodes.
    let candidate = |index: usize| match &named {
        Some(positions) => cluster.node_at(positions[index]),
        None => cluster.node_at(index),
    };
    let wanted_count = enough(count, profile.percentage);
    let filters = Filters::new(profile, pod, cluster);
    let nominated = cluster
        .nomination(&pod.name)
        .and_then(|name| (0..count).find(|index| candidate(*index).name == name));
    let first = nominated.unwrap_or(start) % count.max(1);
    // Evaluate the candidates from `first` to the end, and then wrap around. The loop also ends
    // when `pod.deadline`, the time limit for scheduling this pod, has passed.
    let (mut nodes, mut refused) = (Vec::new(), Vec::new());
    for node in pod
        .deadline
        .batched_until_expired((first..count).chain(0..first).map(candidate))
    {
        match first_rejection(&filters, pod, cluster, node, extender_result) {
            None => nodes.push(node),
            Some(unfit) => refused.push((&node.name, unfit)),
        }
        if nodes.len() >= wanted_count {
            break;
        }
    }
    if nodes.is_empty() {
        refusal.verdicts = refused
            .into_iter()
            .map(|(name, unfit)| (name.clone(), unfit))
            .collect();
        return Err(refusal);
    }
    Ok(FeasibleNodes {
        evaluated: nodes.len() + refused.len(),
        nodes,
    })
}

/// Says why a PersistentVolumeClaim or a ResourceClaim of the pod rules out every node.
fn unusable_claim(profile: &Profile, pod: &PodView) -> Option<String> {
    if pod.volumes.refusal.is_some() && profile.filters_by("VolumeBinding") {
        return pod.volumes.refusal.clone();
    }
    pod.devices.refusal.clone()
}

/// Says why the pod cannot run on `node`, or returns `None` if the node is feasible.
fn first_rejection(
    filters: &Filters<'_>,
    pod: &PodView,
    cluster: &Cluster,
    node: &NodeView,
    extender_result: Option<&ExtenderResult>,
) -> Option<Unfit> {
    if let Some(unfit) = filters.evaluate(node) {
        return Some(unfit);
    }
    // The pod must also fit after the pods that are nominated to the node have been added.
    if let Some(with_nominated) = cluster.with_nominated(node, pod)
        && let Some(unfit) = filters.evaluate(&with_nominated)
    {
        return Some(unfit);
    }
    extender_result.and_then(|result| result.evaluate(&node.name))
}

/// The number of feasible nodes at which the search stops. A percentage of 0 selects upstream's
/// default, which shrinks as the cluster grows.
fn enough(nodes: usize, percentage: usize) -> usize {
    if nodes < MIN_FEASIBLE_NODES {
        return nodes.max(1);
    }
    let percentage = match percentage {
        0 => 50usize.saturating_sub(nodes / 125).max(5),
        given => given,
    };
    (nodes * percentage / 100).max(MIN_FEASIBLE_NODES)
}

/// Returns the nominated node if it is feasible, and otherwise the one with the highest score.
/// `pick` breaks ties: given the number of tied nodes, it returns the index of one.
pub fn best<'a>(
    profile: &Profile,
    pod: &'a PodView,
    cluster: &'a Cluster,
    feasible: &[&'a NodeView],
    extender_result: Option<&ExtenderResult>,
    pick: &mut dyn FnMut(usize) -> usize,
) -> &'a NodeView {
    // Scoring is unnecessary if only one node is feasible, or if the nominated node is.
    let nominated = cluster.nomination(&pod.name);
    if let Some(node) = feasible
        .iter()
        .find(|node| feasible.len() == 1 || nominated == Some(&node.name))
    {
        return node;
    }
    // A node's total is the extenders' score, plus each plugin's normalized score times its weight.
    let extender_score = |node: &NodeView| extender_result?.scores.get(&node.name).copied();
    let mut totals: Vec<i64> = feasible
        .iter()
        .map(|node| extender_score(node).unwrap_or(0))
        .collect();
    for (plugin, weight) in &profile.scores {
        let Some(scoring) = &plugin.score else {
            continue;
        };
        let Some(score) = (scoring.prepare)(pod, cluster, feasible) else {
            continue;
        };
        let mut scores: Vec<i64> = pod
            .deadline
            .batched_until_expired(feasible)
            .map(|node| score(node))
            .collect();
        (scoring.normalise)(&mut scores);
        for (total, score) in totals.iter_mut().zip(scores) {
            *total = total.saturating_add(weight * score);
        }
    }
    let highest = totals.iter().copied().max().unwrap_or(0);
    let tied: Vec<usize> = (0..feasible.len())
        .filter(|index| totals[*index] == highest)
        .collect();
    let picked = pick(tied.len()).min(tied.len() - 1);
    let winner = tied[picked];
    feasible[winner]
}

#[cfg(test)]
mod tests;
