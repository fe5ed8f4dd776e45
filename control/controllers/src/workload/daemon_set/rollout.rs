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
    usize::try_from(resolve(Some(value), nodes, true)).unwrap_or(0)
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
        // Allow at least one unavailable pod, because the rollout could otherwise never start.
        0 => replace(state, unavailable(state.set, wanted).max(wanted.min(1))),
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
fn replace<'a>(state: &DaemonSetWithPods<'a>, max_unavailable: usize) -> PodChanges<'a> {
    let (mut unavailable_nodes, mut broken, mut candidates) = (0, Vec::new(), Vec::new());
    let is_relevant = |node: &&NodePods<'_>| node.fitness.should_run || !node.pods.is_empty();
    for node in state.nodes.iter().filter(is_relevant) {
        match new_and_old_pod(state, node) {
            (None, Some(old)) if state.is_available(old) => candidates.push(*old),
            // The old pod is unavailable anyway, so it is replaced regardless of the limit.
            (None, Some(old)) => {
                broken.push(*old);
                unavailable_nodes += 1;
            }
            (Some(new), None) => unavailable_nodes += usize::from(!state.is_available(new)),
            _ => unavailable_nodes += 1,
        }
    }
    let more = candidates
        .into_iter()
        .take(max_unavailable.saturating_sub(unavailable_nodes));
    PodChanges {
        delete: broken.into_iter().chain(more).collect(),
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
    let (mut surging, mut available) = (0, 0);
    let (mut candidates, mut misplaced) = (Vec::new(), Vec::new());
    for node in &state.nodes {
        let (new, old) = new_and_old_pod(state, node);
        let has_available_pod = old.or(new).is_some_and(|pod| state.is_available(pod));
        available += usize::from(has_available_pod);
        match (new, old) {
            (_, None) => {}
            (Some(new), Some(old)) if state.is_available(new) => changes.delete.push(*old),
            (Some(_), Some(_)) => surging += 1,
            // Only an available old pod counts against `maxSurge` when its successor is created.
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
