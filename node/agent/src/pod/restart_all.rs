//! The restart action `RestartAllContainers`: every container is killed, and the pod initializes again in the same sandbox. Pure.
//!
//! It follows from the times of the attempts, so a new daemon goes on where the last one stopped.

use caravel_pod::restart::{may_restart_all, restarts_all};
use caravel_runtime::ContainerState;
use k8s_openapi::api::core::v1::PodSpec;

use super::observed::{Attempt, Observed};
use super::order;

/// Of a waiting container.
pub(crate) const REASON: &str = "RestartingAllContainers";

/// Marks the attempts that began before an exit with that action. `seen.restarting` holds until none of them runs.
pub(crate) fn observe(spec: &PodSpec, seen: &mut Observed) {
    if !may_restart_all(spec) {
        return;
    }
    let exits = order::containers(spec).flat_map(|(container, _)| {
        let attempts = seen.attempts.get(&container.name).into_iter().flatten();
        let exits = attempts.filter_map(Attempt::exit);
        exits.filter(|exit| restarts_all(container, exit.code))
    });
    let latest = exits.map(|exit| exit.finished_at).max();
    let is_older = |attempt: &Attempt| {
        let started = match &attempt.state {
            ContainerState::Running(started) => Some(started.started_at),
            _ => attempt.exit().map(|exit| exit.started_at),
        };
        started.is_some() && started <= latest
    };
    let mut all = Vec::from_iter(seen.attempts.values_mut().flatten());
    // A start that was under way at the exit ends up here too.
    let is_under_way = seen.restarting;
    for attempt in &mut all {
        if !attempt.superseded && (is_under_way || is_older(attempt)) {
            (attempt.superseded, seen.restarting) = (true, true);
        }
    }
    seen.restarting &= seen.runs();
}
