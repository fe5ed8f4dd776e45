//! The restart action `RestartAllContainers`: every container is killed, and the pod initializes again in the same sandbox. Pure.
//!
//! An *attempt* is one run of a container. When a container exits with a code that triggers the
//! action, all attempts that began before that exit are *superseded*: they are killed, and their
//! containers run again. This is derived from the attempts' timestamps alone, so a restarted daemon
//! continues where the previous one stopped.

use caravel_pod::restart::{may_restart_all, restarts_all};
use caravel_runtime::ContainerState;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodSpec};

use super::order;
use crate::pod::observed::{Attempt, Observed};
use crate::pod::status::phase;

/// The waiting reason of a container during such a restart.
pub(crate) const REASON: &str = "RestartingAllContainers";

/// Marks the attempts that began before the triggering exit as superseded. `observed.is_restarting_all` stays
/// true while a superseded attempt runs, or a container is still being started.
pub(crate) fn observe(pod: &Pod, observed: &mut Observed, now: Timestamp) {
    let Some(spec) = pod.spec.as_ref().filter(|spec| may_restart_all(spec)) else {
        return;
    };
    // The pod is not restarted if its API object is deleted or is being deleted, or if the node
    // terminates the pod, as in an eviction.
    if observed.is_object_deleted
        || observed.termination.is_some()
        || pod.metadata.deletion_timestamp.is_some()
    {
        observed.is_restarting_all = false;
        return;
    }
    let triggered_at = last_trigger_time(pod, spec, observed, now);
    let mut must_wait = false;
    for (container, _) in order::containers(spec) {
        for attempt in observed
            .attempts
            .get_mut(&container.name)
            .into_iter()
            .flatten()
        {
            // An attempt that was still starting at the time of the exit is superseded too.
            attempt.superseded |= observed.is_restarting_all
                || start_time(attempt).is_some_and(|at| Some(at) <= triggered_at);
            must_wait |= attempt.superseded && attempt.running();
        }
        must_wait |= (observed.is_restarting_all || triggered_at.is_some())
            && observed.starting.contains(&container.name);
    }
    observed.is_restarting_all = must_wait;
}

/// The time of the latest exit that triggers the action and has not been handled yet. Exits in an
/// earlier sandbox do not count.
fn last_trigger_time(
    pod: &Pod,
    spec: &PodSpec,
    observed: &Observed,
    now: Timestamp,
) -> Option<Timestamp> {
    // Sidecars that are stopped because the pod has finished do not trigger a restart. So in a
    // finished pod, only the exits before that of the last main container count.
    let pod_finished_at = phase::outcome(pod, observed, now).is_final().then(|| {
        let last_exits = spec
            .containers
            .iter()
            .filter_map(|container| observed.last(&container.name)?.exit());
        last_exits.map(|exit| exit.finished_at).max()
    });
    let exits = order::containers(spec).flat_map(|(container, _)| {
        let attempts = observed.attempts.get(&container.name).into_iter().flatten();
        attempts
            .filter(|attempt| !attempt.is_from_old_sandbox && !attempt.superseded)
            .filter_map(|attempt| match &attempt.state {
                ContainerState::Exited(exit) if restarts_all(container, exit.code) => {
                    Some(exit.finished_at)
                }
                _ => None,
            })
    });
    exits
        .filter(|at| pod_finished_at.is_none_or(|end| Some(*at) < end))
        .max()
}

fn start_time(attempt: &Attempt) -> Option<Timestamp> {
    match &attempt.state {
        ContainerState::Running(started) => Some(started.started_at),
        _ => attempt.exit().map(|exit| exit.started_at),
    }
}
