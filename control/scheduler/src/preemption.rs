//! Preemption: finds the pods of lower priority whose deletion would make a pod schedulable.
//!
//! A node is a *candidate* if the pod fits once all pods of lower priority are removed. As many of
//! them as possible are then put back, and the rest are the *victims*. Upstream:
//! `framework/preemption` and `defaultpreemption`.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::cache::budgets::Budgets;
use crate::cache::cluster::{Cluster, NodeView};
use crate::cache::pod::PodView;
use crate::cache::pod_info::PodInfo;
use crate::config::profile::Profile;
use crate::decide::{Filters, Refusal};
use crate::explain::counted;

const NO_VICTIMS: &str = "No preemption victims found for incoming pod";
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";
const TIMED_OUT: &str = "timed out looking for preemption victims";

/// The pods that must be preempted on one node.
#[derive(Clone, Debug, PartialEq)]
pub struct Victims {
    pub node: String,
    pub pods: Vec<Arc<PodInfo>>,
    /// How many of these pods violate a PodDisruptionBudget.
    pub violations: usize,
}

/// Returns the nodes on which preemption helps, with their victims, or a message that says why
/// there is no such node. `refusal` says why each node rejected the pod. The search begins at
/// `start_offset` in the list of nodes, which varies from pod to pod.
pub(crate) fn candidates(
    profile: &Profile,
    pod: &PodView,
    cluster: &Cluster,
    refusal: &Refusal,
    budgets: &Budgets,
    start_offset: usize,
) -> Result<Vec<Victims>, String> {
    if refusal.node_count == 0 || !profile.preempts {
        // Preemption is not attempted, so there is nothing to report about it.
        return Err(String::new());
    }
    if !pod.preempts {
        return Err("not eligible due to preemptionPolicy=Never.".to_owned());
    }
    // A rejection is *resolvable* if deleting pods might lift it, as for a lack of CPU.
    let resolvable = refusal
        .verdicts
        .iter()
        .filter(|(_, unfit)| !unfit.unresolvable);
    let resolvable_nodes: Vec<&NodeView> = resolvable
        .filter_map(|(name, _)| cluster.node(name))
        .collect();
    // The search stops early once it has `enough` candidates, if one of them violates no budget.
    let (percentage, at_least) = pod.args.min_candidate_nodes;
    let enough = (resolvable_nodes.len() * percentage / 100).max(at_least);
    let filters = Filters::new(profile, pod, cluster);
    let mut node_count_by_reason: BTreeMap<Cow<'static, str>, usize> = BTreeMap::new();
    let (mut found, mut has_candidate_within_budget) = (Vec::new(), false);
    let (before_start, from_start) =
        resolvable_nodes.split_at(start_offset % resolvable_nodes.len().max(1));
    for node in pod
        .deadline
        .until_expired(from_start.iter().chain(before_start))
    {
        match select_victims(pod, node, cluster, &filters, budgets) {
            Ok(victims) => {
                has_candidate_within_budget |= victims.violations == 0;
                found.push(victims);
            }
            Err(node_reasons) => node_reasons
                .into_iter()
                .for_each(|reason| *node_count_by_reason.entry(reason).or_default() += 1),
        }
        if has_candidate_within_budget && found.len() >= enough {
            break;
        }
    }
    if !found.is_empty() {
        return Ok(found);
    }
    if refusal.node_count > resolvable_nodes.len() {
        node_count_by_reason.insert(
            NOT_HELPFUL.into(),
            refusal.node_count - resolvable_nodes.len(),
        );
    }
    Err(format!(
        "0/{} nodes are available:{}",
        refusal.node_count,
        counted(&node_count_by_reason)
    ))
}

/// Selects the victims on one node, or returns the reasons why preemption does not help there.
///
/// ```text
/// a node with 4 CPUs runs a (priority 2, 1 CPU), b (priority 1, 2 CPUs) and c (priority 0, 1 CPU)
/// a pod of priority 9 needs 2 CPUs: a is put back, b does not fit and is the victim, c is put back
/// ```
fn select_victims(
    pod: &PodView,
    node: &NodeView,
    cluster: &Cluster,
    filters: &Filters<'_>,
    budgets: &Budgets,
) -> Result<Victims, Vec<Cow<'static, str>>> {
    let lowest_priority = node.pod_count_by_priority.keys().next();
    if lowest_priority.is_none_or(|lowest| *lowest >= pod.priority) {
        return Err(vec![NO_VICTIMS.into()]);
    }
    let mut lower_pods: Vec<_> = node
        .pods
        .values()
        .filter(|other| other.priority < pod.priority)
        .cloned()
        .collect();

    // Work on a copy of the node that also has the pods that are nominated for the node.
    let mut trial = cluster
        .with_nominated(node, pod)
        .unwrap_or_else(|| node.clone());
    for other in &lower_pods {
        trial.trial_remove(&other.name);
    }
    // Preemption cannot help if a filter rejects the node even without all those pods.
    if let Some(unfit) = filters.evaluate(&trial) {
        return Err(unfit.reasons);
    }
    // Order the pods from the least to the most important, so that the least important ones use up
    // the disruptions that the PodDisruptionBudgets allow. A pod is more important if it is not
    // terminating, then if its priority is higher, and then if it is older.
    let most_important_first =
        |other: &Arc<PodInfo>| (other.terminating, Reverse(other.priority), other.created);
    lower_pods.sort_by_key(most_important_first);
    lower_pods.reverse();
    let violations = budgets.violations(&lower_pods);
    // A pod that is put back early is the most likely to stay. So put back first the pods whose
    // deletion would violate a budget. Within both groups, `rev` and the stable sort put the most
    // important pods first.
    let mut to_restore: Vec<_> = violations.into_iter().zip(lower_pods).rev().collect();
    to_restore.sort_by_key(|(violates_budget, _)| Reverse(*violates_budget));
    for (_, other) in to_restore {
        if pod.deadline.has_passed() {
            return Err(vec![TIMED_OUT.into()]);
        }
        trial.trial_restore(other.clone());
        // If the incoming pod no longer fits, the restored pod is a victim.
        if filters.evaluate(&trial).is_some() {
            trial.trial_remove(&other.name);
        }
    }
    if trial.removed_pods.is_empty() {
        return Err(vec![NO_VICTIMS.into()]);
    }
    Ok(Victims {
        node: trial.name,
        violations: budgets
            .violations(&trial.removed_pods)
            .into_iter()
            .filter(|violates| *violates)
            .count(),
        pods: trial.removed_pods,
    })
}

/// Picks the candidate with the fewest budget violations. Ties go to the lowest maximum priority of
/// a victim, then the lowest sum of priorities, then the fewest victims, and then the youngest
/// victims.
pub fn cheapest(candidates: Vec<Victims>) -> Option<Victims> {
    candidates.into_iter().min_by_key(|victims| {
        // Shift the priorities so that none is negative. Another victim then never lowers the sum.
        let priorities = victims
            .pods
            .iter()
            .map(|pod| i64::from(pod.priority) - i64::from(i32::MIN));
        let oldest = victims.pods.iter().map(|pod| pod.created).min();
        (
            victims.violations,
            priorities.clone().max(),
            priorities.sum::<i64>(),
            victims.pods.len(),
            Reverse(oldest),
        )
    })
}
