//! Computes the phase of a pod, without I/O. Follows `getPhase` and `mergePodStatus` of
//! `pkg/kubelet`.
//!
//! The *outcome* is the phase that the pod is heading for, which can be Succeeded or Failed while
//! containers still run. The reported *phase* becomes final only after the last container has
//! exited, because controllers replace a pod as soon as they see a final phase:
//!
//! ```text
//!                                                       outcome     phase
//! a Job's main container and its sidecar run            Running     Running
//! the main container has exited with 0                  Succeeded   Running
//! the sidecar has been stopped                          Succeeded   Succeeded
//! ```
//!
//! An *attempt* is one run of a container, and `observed.last(name)` is a container's latest
//! attempt.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

use crate::pod::observed::{Attempt, Observed};
use crate::pod::plan::order::{self, Role};
use crate::pod::termination::Cause;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Pending,
    Running,
    Succeeded,
    Failed,
}

impl Phase {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Running => "Running",
            Self::Succeeded => "Succeeded",
            Self::Failed => "Failed",
        }
    }

    pub fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

/// The final phase that the API server has stored, if any. It never changes. `pod` may be older
/// than this node's last status write, so the phase of that write is checked too.
fn stored_final(pod: &Pod, observed: &Observed) -> Option<Phase> {
    let parse = |name: &str| match name {
        "Succeeded" => Some(Phase::Succeeded),
        "Failed" => Some(Phase::Failed),
        _ => None,
    };
    parse(caravel_pod::status::phase(pod)).or(observed.written_phase.as_deref().and_then(parse))
}

/// The phase to report for an outcome.
pub(crate) fn phase(pod: &Pod, observed: &Observed, outcome: Phase) -> Phase {
    // A final phase must wait until the containers have exited. It also frees the pod's
    // ResourceClaims for other pods, so it must wait until DRA drivers have released the devices.
    let is_winding_down =
        outcome.is_final() && (observed.may_be_running() || observed.has_prepared_claims);
    if !is_winding_down || stored_final(pod, observed).is_some() {
        return outcome;
    }
    // Until then, the pod is Running if each of its main containers has started, and else Pending.
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    match containers.all(|container| observed.last(&container.name).is_some()) {
        true => Phase::Running,
        false => Phase::Pending,
    }
}

/// The current phase, or the final phase that the pod will have once its containers have stopped.
pub(crate) fn outcome(pod: &Pod, observed: &Observed, now: Timestamp) -> Phase {
    if let Some(phase) = stored_final(pod, observed) {
        return phase;
    }
    // An evicted pod always fails, and so does one that the node's admission has `refused`. After a
    // node shutdown, the containers' exits decide.
    let evicted = (observed.termination.as_ref())
        .is_some_and(|termination| termination.cause != Cause::Shutdown);
    if observed.refused.is_some() || evicted || is_past_deadline(pod, observed, now) {
        return Phase::Failed;
    }
    of_containers(pod, observed)
}

/// When the pod's `activeDeadlineSeconds` expires, if the pod has started.
pub(crate) fn deadline(pod: &Pod, observed: &Observed) -> Option<Timestamp> {
    let seconds = SignedDuration::from_secs(pod.spec.as_ref()?.active_deadline_seconds?);
    let start_in_status = pod
        .status
        .as_ref()
        .and_then(|status| status.start_time.as_ref());
    let start = observed.start_time.or(start_in_status.map(|time| time.0))?;
    Some(start.saturating_add(seconds).unwrap_or(Timestamp::MAX))
}

/// Whether the pod has exceeded its `activeDeadlineSeconds`. The result is false for a pod whose
/// containers finished before the deadline, even if `now` is past the deadline.
pub(crate) fn is_past_deadline(pod: &Pod, observed: &Observed, now: Timestamp) -> bool {
    let Some(deadline) = deadline(pod, observed).filter(|deadline| *deadline <= now) else {
        return false;
    };
    // The deadline has passed, but does not apply if the pod finished first. Sidecars are ignored,
    // because they are stopped only after the pod's work is done.
    let mut last_attempts = (pod.spec.iter().flat_map(order::containers))
        .filter(|(_, role)| *role != Role::Sidecar)
        .filter_map(|(container, _)| observed.last(&container.name));
    let exited_in_time =
        last_attempts.all(|last| last.exit().is_some_and(|exit| exit.finished_at < deadline));
    let has_finished = stored_final(pod, observed).is_some()
        || (exited_in_time && of_containers(pod, observed).is_final());
    !has_finished
}

/// The outcome that follows from the containers' states and restart policies alone. The first rule
/// that matches applies:
///
/// 1. An init container has failed and is not restarted: Failed.
/// 2. A main container has not started: Pending, or Failed if it never will and nothing runs.
/// 3. A main container runs or will restart: Running.
/// 4. All main containers have exited for good: Failed if any of them failed, and else Succeeded.
fn of_containers(pod: &Pod, observed: &Observed) -> Phase {
    let Some(spec) = &pod.spec else {
        return Phase::Pending;
    };
    // If no container will be started any more, the pod must reach a final phase once nothing runs,
    // because a Job may be waiting for that.
    let starts_nothing_more = pod.metadata.deletion_timestamp.is_some()
        || observed.termination.is_some()
        || has_lost_sandbox_for_good(spec, observed);
    if !order::initialized(pod, observed) && has_failed_init_container(spec, observed) {
        return Phase::Failed;
    }
    let (mut running, mut will_restart, mut failed) = (false, false, false);
    for container in &spec.containers {
        let Some(last) = observed.last(&container.name) else {
            return match starts_nothing_more && !observed.may_be_running() {
                true => Phase::Failed,
                false => Phase::Pending,
            };
        };
        match last.exit() {
            None => running = true,
            Some(exit) => {
                will_restart |= restarts(spec, container, Role::Main, last);
                // A container that the node has stopped may exit with 0 before its work is done.
                failed |= exit.code != 0 || last.must_restart || last.is_unfinished;
            }
        }
    }
    let continues = running || (will_restart && !starts_nothing_more);
    match (continues, failed) {
        (true, _) => Phase::Running,
        (false, true) => Phase::Failed,
        (false, false) => Phase::Succeeded,
    }
}

/// Whether an init container has failed and is not restarted.
fn has_failed_init_container(spec: &PodSpec, observed: &Observed) -> bool {
    let mut init_containers = order::containers(spec).filter(|(_, role)| *role == Role::Init);
    init_containers.any(|(container, role)| {
        let Some(last) = observed.last(&container.name) else {
            return false;
        };
        let has_failed = last.exit().is_some_and(|exit| exit.code != 0);
        // An attempt does not count if initialization will repeat it anyway, for example in a new
        // sandbox.
        has_failed
            && order::counts_for_initialization(spec, last)
            && !restarts(spec, container, role, last)
    })
}

/// Whether a pod with `restartPolicy: Never` has lost its sandbox after it started. Such a pod gets
/// no new sandbox, unless a container's own restart policy or rules restart it.
fn has_lost_sandbox_for_good(spec: &PodSpec, observed: &Observed) -> bool {
    if spec.restart_policy.as_deref() != Some("Never") {
        return false;
    }
    let mut has_started = false;
    for (container, role) in order::containers(spec).filter(|(_, role)| *role != Role::Sidecar) {
        let Some(last) = observed.last(&container.name) else {
            continue;
        };
        if !last.is_from_old_sandbox || restarts(spec, container, role, last) {
            return false;
        }
        has_started = true;
    }
    has_started
}

/// Whether the container is restarted after the attempt `last` has exited.
pub(crate) fn restarts(spec: &PodSpec, container: &Container, role: Role, last: &Attempt) -> bool {
    let code = last.exit().map_or(0, |exit| exit.code);
    let by_policy = caravel_pod::restart::should_restart(spec, container, code);
    match role {
        Role::Sidecar => true,
        Role::Ephemeral => false,
        // The exit code does not matter if a `RestartAllContainers` rule fired after this attempt
        // began, or if the node has killed the attempt in order to restart the container.
        _ if last.superseded || last.must_restart => true,
        // An init container that succeeded runs again only if a restart rule matches.
        Role::Init if code == 0 => caravel_pod::restart::has_rule(container, code),
        Role::Init | Role::Main => by_policy,
    }
}
