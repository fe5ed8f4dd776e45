//! Decides which pods of a DaemonSet to create and delete. Each eligible node should have exactly
//! one pod, and other nodes should have none. Terminated pods are replaced.
//!
//! Follows `podsShouldBeOnNode` of `pkg/controller/daemon/daemon_controller.go`.
//!
//! A pod is *new* if it has the current template, and otherwise *old*.

use super::rollout::surges;
use super::{DaemonSetWithPods, NodePods, PodChanges, event};
use crate::engine::writes::action::Plan;
use crate::workload::member::LazyPod;
use crate::workload::{backoff, pods};

pub fn decide<'a>(state: &DaemonSetWithPods<'a>, plan: &mut Plan) -> PodChanges<'a> {
    let mut changes = PodChanges::default();
    for node in &state.nodes {
        if node.pods.is_empty() {
            if node.fitness.should_run {
                changes.create.push(node.name.clone());
            }
        } else if node.fitness.should_continue_running {
            let Remaining {
                running,
                is_backing_off,
            } = delete_terminated(state, node, &mut changes, plan);
            // With a positive `maxSurge`, a terminated pod is replaced before it is deleted. Unlike
            // upstream, this waits for the back-off, because failed pods would otherwise pile up
            // and take hours to delete.
            if surges(state.set) && running.is_empty() && node.fitness.should_run && !is_backing_off
            {
                changes.create.push(node.name.clone());
            }
            delete_duplicates(state, running, &mut changes);
        } else {
            // No pod may stay on this node.
            let to_delete = node.pods.iter();
            let to_delete = to_delete.filter(|pod| !pod.is_terminating());
            changes.delete.extend(to_delete.copied());
        }
    }
    changes
}

/// The state of a node after its terminated pods were handled.
struct Remaining<'a> {
    running: Vec<LazyPod<'a>>,
    /// Whether the back-off still delays the replacement of a failed pod.
    is_backing_off: bool,
}

/// Deletes a node's terminated pods. A failed pod is deleted only after a back-off. Returns the
/// pods that have not terminated.
fn delete_terminated<'a>(
    state: &DaemonSetWithPods<'_>,
    node: &NodePods<'a>,
    changes: &mut PodChanges<'a>,
    plan: &mut Plan,
) -> Remaining<'a> {
    let (mut running, mut is_backing_off) = (Vec::new(), false);
    for pod in &node.pods {
        if pod.is_terminating() {
            continue;
        }
        let finished = if pod.summary.is_terminal {
            pod.decode()
        } else {
            None
        };
        let Some(finished) = finished else {
            running.push(*pod);
            continue;
        };
        let description = format!(
            "daemon pod {} on node {}",
            pod.entry.key.object(),
            node.name
        );
        match pods::phase(&finished) {
            "Failed" => {
                // A pod with an old template is replaced without back-off, since the new template may fix the failure.
                if state.is_new(pod) && !backoff::DAEMONS.try_replace(plan, &node.name, state.now) {
                    is_backing_off = true;
                    continue;
                }
                let message = format!("Found failed {description}, will try to kill it");
                let is_warning = true;
                plan.push(event(state, is_warning, "FailedDaemonPod", message));
                changes.delete.push(*pod);
            }
            _ => {
                let message = format!("Found succeeded {description}, will try to delete it");
                let is_warning = false;
                plan.push(event(state, is_warning, "SucceededDaemonPod", message));
                changes.delete.push(*pod);
            }
        }
    }
    Remaining {
        running,
        is_backing_off,
    }
}

/// Deletes all of a node's pods except the first in `running`, which is sorted by creation time.
/// With `maxSurge`, an old and a new pod may coexist until the new one is available.
fn delete_duplicates<'a>(
    state: &DaemonSetWithPods<'_>,
    mut running: Vec<LazyPod<'a>>,
    changes: &mut PodChanges<'a>,
) {
    if !surges(state.set) {
        changes.delete.extend(running.into_iter().skip(1));
        return;
    }
    // Ready pods are preferred. Upstream sorts by age alone, and so deletes the ready pod if the
    // leader's clock was set back between the two creations.
    running.sort_by_key(|pod| !pod.summary.is_ready);
    let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| state.is_new(pod));
    // One new and one old pod may remain. The old pod is needed only while it is ready and the new
    // pod is not available yet.
    if let (Some(new), Some(old)) = (new.first(), old.first())
        && (!old.summary.is_ready || state.is_available(new))
    {
        changes.delete.push(*old);
    }
    let surplus = new.into_iter().skip(1).chain(old.into_iter().skip(1));
    changes.delete.extend(surplus);
}
