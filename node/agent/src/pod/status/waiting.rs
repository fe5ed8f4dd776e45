//! Computes the state of a container that is waiting, with the kubelet's reasons and messages.
//!
//! An `Attempt` is one run of a container.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    Container, ContainerState as ApiState, ContainerStateWaiting, Pod,
};

use super::PULL_ERROR_DURATION;
use crate::container::label::pod_format;
use crate::pod::observed::{Attempt, ImageState, Observed, Stage};
use crate::pod::plan::{backoff, restart_all};

pub(super) fn waiting(
    pod: &Pod,
    spec: &Container,
    observed: &Observed,
    last: Option<&Attempt>,
    now: Timestamp,
) -> ApiState {
    let (reason, message) = why_waiting(pod, spec, observed, last, now);
    ApiState {
        waiting: Some(ContainerStateWaiting {
            reason: Some(reason),
            message,
        }),
        ..ApiState::default()
    }
}

/// The reason and the message of a waiting container. `last` is the container's previous attempt,
/// if it is waiting to restart.
fn why_waiting(
    pod: &Pod,
    spec: &Container,
    observed: &Observed,
    last: Option<&Attempt>,
    now: Timestamp,
) -> (String, Option<String>) {
    if let Some(next) = last.and_then(|last| backoff::after(spec, last))
        && next.waits(now)
    {
        let delay = backoff::format_delay(next.delay);
        return (
            "CrashLoopBackOff".into(),
            Some(format!(
                "back-off {delay} restarting failed container={} pod={}",
                spec.name,
                pod_format(pod)
            )),
        );
    }
    // A pod that has opted in to fencing may start containers only while the node's Lease is valid.
    if let Some(problem) = &observed.lease_problem {
        return ("WaitingForLease".into(), Some(problem.clone()));
    }
    if let Some(failure) = observed.start_failures.get(&spec.name) {
        return (failure.reason.into(), Some(failure.message.clone()));
    }
    if let Some(ImageState::Failed {
        image,
        reason,
        message,
        failures,
        retry_at,
    }) = observed.images.get(&spec.name)
    {
        // Subtracting the back-off from the time of the next pull gives the time of the failure.
        // The reason ErrImagePull is shown only briefly after that, and then ImagePullBackOff.
        let failed_at = retry_at
            .saturating_sub(SignedDuration::from_secs(backoff::after_failures(
                *failures,
            )))
            .unwrap_or(*retry_at);
        if *reason == "ErrImagePull" && now.duration_since(failed_at) >= PULL_ERROR_DURATION {
            return (
                "ImagePullBackOff".into(),
                Some(format!(
                    "Back-off pulling image \"{image}\": ErrImagePull: {message}"
                )),
            );
        }
        return ((*reason).into(), Some(message.clone()));
    }
    // A `RestartAllContainers` rule is restarting the pod's containers.
    if last.is_some_and(|attempt| attempt.superseded) {
        return (restart_all::REASON.into(), None);
    }
    let has_init = pod.spec.as_ref().is_some_and(|pod_spec| {
        pod_spec
            .init_containers
            .as_ref()
            .is_some_and(|init| !init.is_empty())
    });
    let reason = if has_init {
        "PodInitializing"
    } else {
        "ContainerCreating"
    };
    let message = match &observed.sandbox {
        Stage::Failed { message, .. } => Some(message.clone()),
        _ => None,
    };
    (reason.into(), message)
}
