//! Replaces pods of old templates, within `maxUnavailable` or `maxSurge`.
//!
//! Follows `rollingUpdate` of `pkg/controller/daemon/update.go`.
//!
//! A pod is *new* if it has the current template, and otherwise *old*. A node's
//! `fitness.should_run` says whether the DaemonSet wants a pod on that node.

use k8s_openapi::api::apps::v1::{DaemonSet, RollingUpdateDaemonSet};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{DaemonSetWithPods, NodePods, PodChanges, is_rolling};
use crate::workload::member::LazyPod;
use crate::workload::scaling::resolve;

fn rolling(set: &DaemonSet) -> Option<&RollingUpdateDaemonSet> {
    set.spec.update_strategy.as_ref()?.rolling_update.as_ref()
}

fn surge(set: &DaemonSet, nodes: usize) -> usize {
    let surge = rolling(set).and_then(|rolling| rolling.max_surge.as_ref());
    resolve_limit(surge.unwrap_or(&IntOrString::Int(0)), nodes)
}

fn unavailable(set: &DaemonSet, nodes: usize) -> usize {
    let unavailable = rolling(set).and_then(|rolling| rolling.max_unavailable.as_ref());
    resolve_limit(unavailable.unwrap_or(&IntOrString::Int(1)), nodes)
}

/// Resolves a number or a percentage of `nodes`. Both limits are rounded up, so that a rollout can
/// always start.
fn resolve_limit(value: &IntOrString, nodes: usize) -> usize {
    let nodes = i32::try_from(nodes).unwrap_or(i32::MAX);
    let round_up = true;
    usize::try_from(resolve(Some(value), nodes, round_up)).unwrap_or(0)
}

/// Whether a rollout creates a node's new pod before it deletes the old one.
pub fn surges(set: &DaemonSet) -> bool {
    // Any positive number of nodes would do, because a percentage is rounded up.
    is_rolling(set) && surge(set, 100) > 0
}

/// Returns the pods to delete, and the nodes on which to create one, for the rollout's next step.
pub fn decide<'a>(state: &DaemonSetWithPods<'a>) -> PodChanges<'a> {
    let wanted = state.nodes.iter().filter(|node| node.fitness.should_run);
    let wanted = wanted.count();
    match surge(state.set, wanted) {
        0 => {
            // Allow at least one unavailable pod, because the rollout could otherwise never start.
            let at_least = usize::from(wanted > 0);
            replace(state, unavailable(state.set, wanted).max(at_least))
        }
        surge => replace_with_surge(state, surge, wanted),
    }
}

/// A node's new pod and its old pod, ignoring terminating ones.
fn new_and_old_pod<'a, 'p>(
    state: &DaemonSetWithPods<'_>,
    node: &'p NodePods<'a>,
) -> (Option<&'p LazyPod<'a>>, Option<&'p LazyPod<'a>>) {
    let mut staying = node.pods.iter().filter(|pod| !pod.is_terminating());
    let new = staying.clone().find(|pod| state.is_new(pod));
    (new, staying.find(|pod| !state.is_new(pod)))
}

/// Rolls out without a surge: deletes old pods, which a later reconcile replaces.
///
/// For example, with a `max_unavailable` of 3 and one node whose new pod is still starting, two
/// available old pods are deleted.
fn replace<'a>(state: &DaemonSetWithPods<'a>, max_unavailable: usize) -> PodChanges<'a> {
    let mut unavailable_nodes = 0;
    let mut unavailable_old = Vec::new();
    let mut available_old = Vec::new();
    let is_relevant = |node: &&NodePods<'_>| node.fitness.should_run || !node.pods.is_empty();
    for node in state.nodes.iter().filter(is_relevant) {
        match new_and_old_pod(state, node) {
            (None, Some(old)) if state.is_available(old) => available_old.push(*old),
            // The old pod is unavailable anyway, so it is replaced regardless of the limit.
            (None, Some(old)) => {
                unavailable_old.push(*old);
                unavailable_nodes += 1;
            }
            (Some(new), None) => unavailable_nodes += usize::from(!state.is_available(new)),
            // The node has no pod, or has both a new and an old one.
            _ => unavailable_nodes += 1,
        }
    }
    let within_limit = available_old
        .into_iter()
        .take(max_unavailable.saturating_sub(unavailable_nodes));
    PodChanges {
        delete: unavailable_old.into_iter().chain(within_limit).collect(),
        create: Vec::new(),
    }
}

/// Creates new pods beside old ones, and deletes a node's old pod once its new pod is available.
/// `wanted` is the number of nodes that should run a pod.
fn replace_with_surge<'a>(
    state: &DaemonSetWithPods<'a>,
    max_surge: usize,
    wanted: usize,
) -> PodChanges<'a> {
    let mut changes = PodChanges::default();
    // The number of nodes that have both an old pod and an unavailable new pod.
    let mut surging = 0;
    // The number of nodes with an available pod.
    let mut available = 0;
    // The nodes that get a new pod if `max_surge` allows it.
    let mut candidates = Vec::new();
    // The available old pods on nodes that should no longer run a pod.
    let mut misplaced = Vec::new();
    for node in &state.nodes {
        let (new, old) = new_and_old_pod(state, node);
        let has_available_pod = old.or(new).is_some_and(|pod| state.is_available(pod));
        available += usize::from(has_available_pod);
        match (new, old) {
            // The node has no old pod to replace.
            (_, None) => {}
            (Some(new), Some(old)) if state.is_available(new) => changes.delete.push(*old),
            (Some(_), Some(_)) => surging += 1,
            // The node has only an old pod. If that pod is unavailable, the rollout acts at once,
            // regardless of the limits.
            (None, Some(old)) => match (node.fitness.should_run, has_available_pod) {
                (true, true) => candidates.push(node.name.clone()),
                (true, false) => changes.create.push(node.name.clone()),
                (false, true) => misplaced.push(*old),
                (false, false) => changes.delete.push(*old),
            },
        }
    }
    let more = candidates
        .into_iter()
        .take(max_surge.saturating_sub(surging));
    changes.create.extend(more);
    // An available pod on a node that should no longer run one is deleted only while more than
    // `wanted` pods are available.
    let spare = available.saturating_sub(wanted);
    changes.delete.extend(misplaced.into_iter().take(spare));
    changes
}
