//! The restart action `RestartAllContainers`: every container is killed, and the pod initializes again in the same sandbox. Pure.
//!
//! It follows from the times of the attempts, so a new daemon goes on where the last one stopped.

use caravel_pod::restart::{may_restart_all, restarts_all};
use caravel_runtime::ContainerState;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodSpec};

use super::observed::{Attempt, Observed};
use super::{order, phase};

/// Of a waiting container.
pub(crate) const REASON: &str = "RestartingAllContainers";

/// Marks the attempts that began before an exit with that action. `seen.restarting` holds until none of them runs.
pub(crate) fn observe(pod: &Pod, seen: &mut Observed, now: Timestamp) {
    let Some(spec) = pod.spec.as_ref().filter(|it| may_restart_all(it)) else {
        return;
    };
    if seen.gone || seen.termination.is_some() || pod.metadata.deletion_timestamp.is_some() {
        seen.restarting = false;
        return;
    }
    let latest = trigger(pod, spec, seen, now);
    let mut must_wait = false;
    for (container, _) in order::containers(spec) {
        for attempt in seen.attempts.get_mut(&container.name).into_iter().flatten() {
            // A start that was under way at the exit counts too.
            attempt.superseded |=
                seen.restarting || started(attempt).is_some_and(|it| Some(it) <= latest);
            must_wait |= attempt.superseded && attempt.running();
        }
        must_wait |=
            (seen.restarting || latest.is_some()) && seen.starting.contains(&container.name);
    }
    seen.restarting = must_wait;
}

/// When the last exit with that action happened, of those that have not had their effect yet.
fn trigger(pod: &Pod, spec: &PodSpec, seen: &Observed, now: Timestamp) -> Option<Timestamp> {
    // Sidecars that are stopped because the pod has finished restart nothing.
    let finished = phase::outcome(pod, seen, now).over().then(|| {
        let lasts = spec
            .containers
            .iter()
            .filter_map(|it| seen.last(&it.name)?.exit());
        lasts.map(|it| it.finished_at).max()
    });
    let exits = order::containers(spec).flat_map(|(container, _)| {
        let attempts = seen.attempts.get(&container.name).into_iter().flatten();
        attempts
            .filter(|it| !it.stale && !it.superseded)
            .filter_map(|it| match &it.state {
                ContainerState::Exited(exit) if restarts_all(container, exit.code) => {
                    Some(exit.finished_at)
                }
                _ => None,
            })
    });
    exits
        .filter(|at| finished.is_none_or(|end| Some(*at) < end))
        .max()
}

fn started(attempt: &Attempt) -> Option<Timestamp> {
    match &attempt.state {
        ContainerState::Running(started) => Some(started.started_at),
        _ => attempt.exit().map(|exit| exit.started_at),
    }
}
