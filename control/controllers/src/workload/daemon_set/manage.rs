//! One pod on each node that should have one, none elsewhere, and no failed ones.
//!
//! Follows `podsShouldBeOnNode` of `pkg/controller/daemon/daemon_controller.go`.

use super::rollout::surges;
use super::{Daemon, NodePods, PodChanges, tell};
use crate::engine::action::Plan;
use crate::workload::member::Member;
use crate::workload::{backoff, pods};

pub fn decide<'a>(daemon: &Daemon<'a>, plan: &mut Plan) -> PodChanges<'a> {
    let mut moves = PodChanges::default();
    for place in &daemon.places {
        if place.pods.is_empty() {
            if place.fitness.wanted {
                moves.create.push(place.node.clone());
            }
        } else if place.fitness.tolerated {
            let Remaining {
                running,
                is_backing_off,
            } = clear(daemon, place, &mut moves, plan);
            // Upstream creates one during the back-off too, so its failed pods pile up and take hours to go.
            if surges(daemon.set) && running.is_empty() && place.fitness.wanted && !is_backing_off {
                moves.create.push(place.node.clone());
            }
            prune(daemon, running, &mut moves);
        } else {
            let doomed = place.pods.iter();
            let doomed = doomed.filter(|pod| !pod.is_terminating());
            moves.delete.extend(doomed.copied());
        }
    }
    moves
}

struct Remaining<'a> {
    running: Vec<Member<'a>>,
    /// Whether a failed pod waits for its replacement.
    is_backing_off: bool,
}

/// Deletes a node's finished pods, the failed ones after a back-off.
fn clear<'a>(
    daemon: &Daemon<'_>,
    place: &NodePods<'a>,
    moves: &mut PodChanges<'a>,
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
                // A new template may be the remedy.
                if daemon.is_new(pod)
                    && !backoff::DAEMONS.try_replace(plan, &place.node, daemon.now)
                {
                    is_backing_off = true;
                    continue;
                }
                let message = format!("Found failed {which}, will try to kill it");
                plan.push(tell(daemon, true, "FailedDaemonPod", message));
                moves.delete.push(*pod);
            }
            _ => {
                let message = format!("Found succeeded {which}, will try to delete it");
                plan.push(tell(daemon, false, "SucceededDaemonPod", message));
                moves.delete.push(*pod);
            }
        }
    }
    Remaining {
        running,
        is_backing_off,
    }
}

/// Of several pods on a node the oldest stays. With a surge, a new one may stand beside it until it is available.
fn prune<'a>(daemon: &Daemon<'_>, mut running: Vec<Member<'a>>, moves: &mut PodChanges<'a>) {
    if !surges(daemon.set) {
        moves.delete.extend(running.into_iter().skip(1));
        return;
    }
    // Upstream goes by age alone, which deletes the serving pod if the leader's clock was set back between the two.
    running.sort_by_key(|pod| !pod.summary.is_ready);
    let (new, old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| daemon.is_new(pod));
    if let (Some(new), Some(old)) = (new.first(), old.first())
        && (!old.summary.is_ready || daemon.is_available(new))
    {
        moves.delete.push(*old);
    }
    let surplus = new.into_iter().skip(1).chain(old.into_iter().skip(1));
    moves.delete.extend(surplus);
}
