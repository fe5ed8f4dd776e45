//! The order of a pod's containers. Init containers run one by one, sidecars among them keep running, and then the main containers start.
//!
//! Pure. Follows pkg/kubelet/kuberuntime's computePodActions.
//!
//! `seen` is the pod's observed state. An *attempt* is one run of a container. It is *stale* if it
//! ran in an earlier sandbox, as before a reboot, and *superseded* if a `RestartAllContainers` rule
//! has fired since it began.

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

/// The `targetContainerName` of the ephemeral container `name`, whose PID namespace it joins.
pub(crate) fn target<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let mut all = pod.spec.as_ref()?.ephemeral_containers.iter().flatten();
    let target = all
        .find(|own| own.name == name)?
        .target_container_name
        .as_deref();
    target.filter(|target| !target.is_empty())
}

/// Whether every init container is complete: it has exited with 0 or, if it is a sidecar, has started.
pub(crate) fn initialized(pod: &Pod, seen: &Observed) -> bool {
    incomplete(pod, seen).is_empty()
}

/// The names of the init containers that are not complete.
pub(crate) fn incomplete(pod: &Pod, seen: &Observed) -> Vec<String> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    // If a main container has started, the init containers were complete, even if the runtime no
    // longer has them.
    if spec.containers.iter().any(|container| {
        seen.last(&container.name)
            .is_some_and(|last| counts(spec, last))
    }) {
        return Vec::new();
    }
    // Likewise, if an init container has started, all init containers before it were complete. So
    // an earlier sidecar that exits afterwards does not block the initialization.
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let has_begun = |container: &Container| {
        seen.last(&container.name)
            .is_some_and(|last| !last.stale && !last.superseded)
    };
    init.iter()
        .skip(init.iter().rposition(has_begun).unwrap_or(0))
        .filter(|container| !is_complete(spec, container, seen))
        .map(|container| container.name.clone())
        .collect()
}

/// Whether an attempt counts towards initialization. A stale one does not, because the init
/// containers run again in a new sandbox. The exception is `restartPolicy: Never`, under which they
/// never run again.
pub(crate) fn counts(spec: &PodSpec, attempt: &Attempt) -> bool {
    !attempt.superseded && (!attempt.stale || spec.restart_policy.as_deref() == Some("Never"))
}

/// Whether this init container is complete.
fn is_complete(spec: &PodSpec, container: &Container, seen: &Observed) -> bool {
    let Some(last) = seen.last(&container.name).filter(|last| counts(spec, last)) else {
        return false;
    };
    if is_sidecar(container) {
        last.running()
            && seen
                .probes
                .get(&last.id)
                .is_some_and(|probes| probes.started && probes.hooked)
    } else {
        !last.must_restart && last.exit().is_some_and(|exit| exit.code == 0)
    }
}

/// The IDs of the running containers that must exit before this one gets its stop signal. For a sidecar, these are all the containers that
/// come later in start order. Other containers wait for none.
pub(crate) fn dependents(spec: &PodSpec, seen: &Observed, name: &str) -> Vec<String> {
    let mut from_here = containers(spec).skip_while(|(container, _)| container.name != name);
    if from_here
        .next()
        .is_none_or(|(_, role)| role != Role::Sidecar)
    {
        return Vec::new();
    }
    from_here
        .filter_map(|(later, _)| seen.attempts.get(&later.name))
        .flatten()
        .filter(|attempt| attempt.running())
        .map(|attempt| attempt.id.clone())
        .collect()
}

pub(crate) fn image(container: &Container) -> &str {
    container.image.as_deref().unwrap_or_default()
}

pub(crate) fn post_start(container: &Container) -> Option<&LifecycleHandler> {
    container.lifecycle.as_ref()?.post_start.as_ref()
}
