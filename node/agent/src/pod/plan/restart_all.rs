//! The restart action `RestartAllContainers`: every container is killed, and the pod initializes
//! again in the same sandbox.
//!
//! An *attempt* is one run of a container. When a container exits with a code that triggers the
//! action, all attempts that began before that exit are *superseded*: they are killed, and their
//! containers run again. This is derived from the attempts' timestamps alone, so a restarted daemon
//! continues where the previous one stopped.
//!
//! ```text
//! a and b run
//! a exits with a matching code   both attempts are superseded, is_restarting_all is true
//! b is killed and exits          is_restarting_all is false
//! the init containers run, and then a and b get new attempts
//! ```

use caravel_pod::restart::{may_restart_all, restarts_all};
use caravel_runtime::ContainerState;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodSpec};

use super::order;
use crate::pod::observed::{Attempt, Observed};
use crate::pod::status::phase;

/// The waiting reason of a container during such a restart.
pub(crate) const REASON: &str = "RestartingAllContainers";

/// Marks the attempts that began before the triggering exit as superseded.
/// `observed.is_restarting_all` stays true while a superseded attempt runs, or a container is still
/// being started.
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
    let was_restarting = observed.is_restarting_all;
    let is_restart_triggered = was_restarting || triggered_at.is_some();
    let mut must_wait = false;
    for (container, _) in order::containers(spec) {
        if let Some(attempts) = observed.attempts.get_mut(&container.name) {
            for attempt in attempts {
                // An attempt that appears during the restart was already being started at the time
                // of the exit, so it is superseded too.
                if was_restarting || began_before_trigger(attempt, triggered_at) {
                    attempt.superseded = true;
                }
                if attempt.superseded && attempt.may_be_running() {
                    must_wait = true;
                }
            }
        }
        // A container that is being started has no attempt yet, so wait for that attempt.
        if is_restart_triggered && observed.starting.contains(&container.name) {
            must_wait = true;
        }
    }
    observed.is_restarting_all = must_wait;
}

fn began_before_trigger(attempt: &Attempt, triggered_at: Option<Timestamp>) -> bool {
    match (start_time(attempt), triggered_at) {
        (Some(started_at), Some(triggered_at)) => started_at <= triggered_at,
        _ => false,
    }
}

/// The time of the latest exit that triggers the action and has not been handled yet. Exits in an
/// earlier sandbox do not count.
fn last_trigger_time(
    pod: &Pod,
    spec: &PodSpec,
    observed: &Observed,
    now: Timestamp,
) -> Option<Timestamp> {
    let trigger_times = order::containers(spec).flat_map(|(container, _)| {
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
    if !phase::outcome(pod, observed, now).is_final() {
        return trigger_times.max();
    }
    // The pod has finished. Its sidecars are then stopped, which must not trigger a restart, so
    // count only the exits from before the pod finished.
    let pod_finished_at = last_main_container_exit(spec, observed)?;
    trigger_times.filter(|at| *at < pod_finished_at).max()
}

fn last_main_container_exit(spec: &PodSpec, observed: &Observed) -> Option<Timestamp> {
    spec.containers
        .iter()
        .filter_map(|container| observed.last(&container.name)?.exit())
        .map(|exit| exit.finished_at)
        .max()
}

fn start_time(attempt: &Attempt) -> Option<Timestamp> {
    match &attempt.state {
        ContainerState::Running(started) => Some(started.started_at),
        _ => attempt.exit().map(|exit| exit.started_at),
    }
}
