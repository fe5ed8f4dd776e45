//! Decides the order in which a pod's containers start and stop. The init containers run one by
//! one, and then the main containers start. An init container that is a sidecar keeps running.
//!
//! This module does no I/O. It follows `computePodActions` of `pkg/kubelet/kuberuntime`.
//!
//! An *attempt* is one run of a container, and `observed.last(name)` is a container's latest
//! attempt. A reboot replaces the sandbox, so earlier attempts are from an old one. An attempt is
//! *superseded* if a `RestartAllContainers` rule has fired since it began.

pub(crate) use caravel_pod::spec::is_sidecar;
use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod, PodSpec};

use crate::pod::observed::{Attempt, Observed};

/// A container's role in its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// An init container that must complete before the next one starts.
    Init,
    /// An init container that keeps running (`restartPolicy: Always`).
    Sidecar,
    Main,
    /// A debug container that was added later. It runs once, and does not affect the pod's phase.
    Ephemeral,
}

/// The init and main containers with their roles, in start order.
pub(crate) fn containers(spec: &PodSpec) -> impl Iterator<Item = (&Container, Role)> {
    let init = spec.init_containers.iter().flatten().map(|container| {
        (
            container,
            if is_sidecar(container) {
                Role::Sidecar
            } else {
                Role::Init
            },
        )
    });
    init.chain(
        spec.containers
            .iter()
            .map(|container| (container, Role::Main)),
    )
}

/// The ephemeral containers, converted to `Container`.
pub(crate) fn ephemeral(spec: &PodSpec) -> impl Iterator<Item = Container> {
    let all = spec.ephemeral_containers.iter().flatten();
    all.map(caravel_pod::spec::of_ephemeral)
}

/// The `targetContainerName` of the ephemeral container `name`. The ephemeral container joins the
/// PID namespace of that target.
pub(crate) fn target<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let mut all = pod.spec.as_ref()?.ephemeral_containers.iter().flatten();
    let target = all
        .find(|container| container.name == name)?
        .target_container_name
        .as_deref();
    target.filter(|target| !target.is_empty())
}

/// Whether every init container is complete: it has exited with 0 or, if it is a sidecar, has started.
pub(crate) fn initialized(pod: &Pod, observed: &Observed) -> bool {
    incomplete(pod, observed).is_empty()
}

/// The names of the init containers that are not complete.
pub(crate) fn incomplete(pod: &Pod, observed: &Observed) -> Vec<String> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    // If a main container has started, the init containers were complete, even if the runtime no
    // longer lists those init containers.
    if spec.containers.iter().any(|container| {
        observed
            .last(&container.name)
            .is_some_and(|last| counts_for_initialization(spec, last))
    }) {
        return Vec::new();
    }
    // Likewise, if an init container has started, all init containers before it were complete. So
    // an earlier sidecar that exits afterwards does not block the initialization.
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let has_begun = |container: &Container| {
        observed
            .last(&container.name)
            .is_some_and(|last| !last.is_from_old_sandbox && !last.superseded)
    };
    let last_begun = init.iter().rposition(has_begun).unwrap_or(0);
    init[last_begun..]
        .iter()
        .filter(|container| !is_complete(spec, container, observed))
        .map(|container| container.name.clone())
        .collect()
}

/// Whether an attempt counts towards initialization. An attempt that is superseded or from an old
/// sandbox does not, because the init containers then run again. The exception is `restartPolicy:
/// Never`, under which init containers do not run again in a new sandbox.
pub(crate) fn counts_for_initialization(spec: &PodSpec, attempt: &Attempt) -> bool {
    !attempt.superseded
        && (!attempt.is_from_old_sandbox || spec.restart_policy.as_deref() == Some("Never"))
}

/// Whether this init container is complete.
fn is_complete(spec: &PodSpec, container: &Container, observed: &Observed) -> bool {
    let Some(last) = observed
        .last(&container.name)
        .filter(|last| counts_for_initialization(spec, last))
    else {
        return false;
    };
    if is_sidecar(container) {
        // The startup probe (`started`) and the postStart hook must have succeeded.
        last.may_be_running()
            && observed
                .probes
                .get(&last.id)
                .is_some_and(|probes| probes.started && probes.post_start_done)
    } else {
        // `must_restart` means that the node has stopped the attempt in order to restart it.
        !last.must_restart && last.exit().is_some_and(|exit| exit.code == 0)
    }
}

/// The IDs of the running containers that must exit before the container `name` gets its stop
/// signal. A sidecar waits for all containers that come later in start order. For any other
/// container, the result is empty.
pub(crate) fn dependents(spec: &PodSpec, observed: &Observed, name: &str) -> Vec<String> {
    let mut from_here = containers(spec).skip_while(|(container, _)| container.name != name);
    if from_here
        .next()
        .is_none_or(|(_, role)| role != Role::Sidecar)
    {
        return Vec::new();
    }
    from_here
        .filter_map(|(later, _)| observed.attempts.get(&later.name))
        .flatten()
        .filter(|attempt| attempt.may_be_running())
        .map(|attempt| attempt.id.clone())
        .collect()
}

pub(crate) fn image(container: &Container) -> &str {
    container.image.as_deref().unwrap_or_default()
}

pub(crate) fn post_start(container: &Container) -> Option<&LifecycleHandler> {
    container.lifecycle.as_ref()?.post_start.as_ref()
}
