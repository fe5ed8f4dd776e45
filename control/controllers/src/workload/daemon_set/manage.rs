//! Decides which pods to create and delete so that each eligible node has one, no other node has any, and none has
//! terminated.
//!
//! Follows `podsShouldBeOnNode` of `pkg/controller/daemon/daemon_controller.go`.

use super::rollout::surges;
use super::{Daemon, NodePods, PodChanges, event};
use crate::engine::action::Plan;
use crate::workload::member::Member;
use crate::workload::{backoff, pods};

pub fn decide<'a>(daemon: &Daemon<'a>, plan: &mut Plan) -> PodChanges<'a> {
    let mut changes = PodChanges::default();
    for place in &daemon.places {
        if place.pods.is_empty() {
            if place.fitness.wanted {
                changes.create.push(place.node.clone());
            }
        } else if place.fitness.tolerated {
            let Remaining {
                running,
                is_backing_off,
            } = delete_terminated(daemon, place, &mut changes, plan);
            // Upstream creates a pod during the back-off too, so its failed pods pile up and take hours to delete.
            if surges(daemon.set) && running.is_empty() && place.fitness.wanted && !is_backing_off {
                changes.create.push(place.node.clone());
            }
            delete_duplicates(daemon, running, &mut changes);
        } else {
            let doomed = place.pods.iter();
            let doomed = doomed.filter(|pod| !pod.is_terminating());
            changes.delete.extend(doomed.copied());
        }
    }
    changes
}

struct Remaining<'a> {
    running: Vec<Member<'a>>,
    /// Whether a failed pod waits for its replacement.
    is_backing_off: bool,
}

/// Deletes a node's terminated pods, the failed ones after a back-off. Returns the pods that remain.
fn delete_terminated<'a>(
    daemon: &Daemon<'_>,
    place: &NodePods<'a>,
    changes: &mut PodChanges<'a>,
    plan: &mut Plan,
) -> Remaining<'a> {
    let (mut running, mut is_backing_off) = (Vec::new(), false);
    for pod in &place.pods {
        if pod.is_terminating() {
            continue;
        }
        let Some(finished) = pod.summary.is_terminal.then(|| pod.decode()).flatten() else {
            running.push(*pod);
            continue;
        };
        let which = format!(
            "daemon pod {} on node {}",
            pod.entry.key.object(),
            place.node
        );
        match pods::phase(&finished) {
            "Failed" => {
                // A pod with an old template is replaced without back-off, since the new template may fix the failure.
                if daemon.is_new(pod)
                    && !backoff::DAEMONS.try_replace(plan, &place.node, daemon.now)
                {
                    is_backing_off = true;
                    continue;
                }
                let message = format!("Found failed {which}, will try to kill it");
                plan.push(event(daemon, true, "FailedDaemonPod", message));
                changes.delete.push(*pod);
            }
            _ => {
                let message = format!("Found succeeded {which}, will try to delete it");
                plan.push(event(daemon, false, "SucceededDaemonPod", message));
                changes.delete.push(*pod);
            }
        }
    }
    Remaining {
        running,
        is_backing_off,
    }
}

/// Keeps only the oldest of a node's pods. With `maxSurge`, an old and a new pod may coexist until the new one is
/// available.
fn delete_duplicates<'a>(
    daemon: &Daemon<'_>,
    mut running: Vec<Member<'a>>,
    changes: &mut PodChanges<'a>,
) {
    if !surges(daemon.set) {
        changes.delete.extend(running.into_iter().skip(1));
        return;
    }
    // Upstream sorts by age alone, which deletes the ready pod if the leader's clock was set back between the two
    // creations.
    running.sort_by_key(|pod| !pod.summary.is_ready);
    let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| daemon.is_new(pod));
    if let (Some(new), Some(old)) = (new.first(), old.first())
        && (!old.summary.is_ready || daemon.is_available(new))
    {
        changes.delete.push(*old);
    }
    let surplus = new.into_iter().skip(1).chain(old.into_iter().skip(1));
    changes.delete.extend(surplus);
}
