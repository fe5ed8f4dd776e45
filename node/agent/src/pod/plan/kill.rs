//! Decides when the node kills a container of a pod that is not terminating, and whether the
//! container restarts afterwards. This module does no I/O.
//!
//! If `KillRequest::restarts` is true, the container restarts whatever its exit code is, because a
//! hung process may exit with 0 on SIGTERM. If it is false, the exit code and the restart policy
//! decide. Follows computePodActions of pkg/kubelet.
//!
//! An *attempt* is one run of a container.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

use super::order::{Role, containers, image};
use crate::pod::observed::{Attempt, KillRequest, Observed, ProbeType};
use crate::pod::resize;

/// Returns why the running attempt must be killed, or `None` if it may continue. A new image, or a
/// resize that needs a restart, restarts the container under every restart policy.
pub(crate) fn request(
    spec: &PodSpec,
    container: &Container,
    role: Role,
    attempt: &Attempt,
    observed: &Observed,
) -> Option<KillRequest> {
    let name = &container.name;
    let pending_kill = observed.kill_requests.get(&attempt.id);
    let message = if role != Role::Init && attempt.requested_image != image(container) {
        format!("Container {name} definition changed, will be restarted")
    } else if resize::needs_restart(spec, container, &attempt.id, observed) {
        format!("Container {name} resize requires restart")
    } else {
        return pending_kill.cloned();
    };
    Some(KillRequest {
        message,
        grace: pending_kill.and_then(|request| request.grace),
        restarts: true,
    })
}

/// The kill for a failed startup or liveness probe. The container's `restartPolicyRules` are not
/// consulted here, because there is no exit code.
pub(crate) fn for_probe(
    spec: &PodSpec,
    container: &Container,
    probe_type: ProbeType,
) -> KillRequest {
    let restarts = policy(spec, container) != Some("Never");
    let name = &container.name;
    let kind = probe_type.title().to_lowercase();
    let is_init = spec
        .init_containers
        .iter()
        .flatten()
        .any(|init| init.name == *name);
    let message = if is_init {
        format!("Init container {name} failed {kind} probe")
    } else if restarts {
        format!("Container {name} failed {kind} probe, will be restarted")
    } else {
        format!("Container {name} failed {kind} probe")
    };
    let probe = probe_type.of(container);
    KillRequest {
        message,
        grace: probe.and_then(|probe| probe.termination_grace_period_seconds),
        restarts,
    }
}

/// The kill for a container that has a stale mount of a network volume. A container that would not
/// restart is left running.
pub(crate) fn for_volume(
    spec: &PodSpec,
    container: &Container,
    volume: &str,
) -> Option<KillRequest> {
    let name = &container.name;
    (policy(spec, container) != Some("Never")).then(|| KillRequest {
        message: format!("Container {name} cannot read volume {volume:?}, will be restarted"),
        grace: None,
        restarts: true,
    })
}

/// The kill for a failed postStart hook. The restart policy decides whether the container restarts.
pub(crate) fn for_hook() -> KillRequest {
    KillRequest {
        message: "FailedPostStartHook".into(),
        grace: None,
        restarts: false,
    }
}

/// Whether a container that the node stops in a pod that continues must run again even if it
/// exits with 0. Otherwise its interrupted work would count as finished.
pub(crate) fn interrupts_work(spec: &PodSpec, name: &str) -> bool {
    let found = containers(spec).find(|(container, _)| container.name == name);
    found.is_some_and(|(container, role)| match role {
        Role::Main => policy(spec, container) == Some("OnFailure"),
        // A new sandbox runs its init containers again anyway. This case matters if only the daemon
        // restarts, because the old sandbox then survives.
        Role::Init => policy(spec, container) != Some("Never"),
        Role::Sidecar | Role::Ephemeral => false,
    })
}

/// Whether the pod must fail if the node stops this container for good, even if the container exits
/// with 0. That holds for the main containers of a pod that runs to completion. The exception is a
/// pod without a Job that a client simply deleted: as upstream, its exit codes decide.
pub(crate) fn fails_pod(pod: &Pod, name: &str) -> bool {
    let is_work = pod.spec.as_ref().is_some_and(|spec| {
        matches!(spec.restart_policy.as_deref(), Some("Never" | "OnFailure"))
            && spec.containers.iter().any(|main| main.name == name)
    });
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let has_job = owners.any(|owner| owner.api_version == "batch/v1" && owner.kind == "Job");
    let is_disrupted = caravel_pod::status::condition(pod, "DisruptionTarget")
        .is_some_and(|condition| condition.status == "True");
    is_work && (pod.metadata.deletion_timestamp.is_none() || has_job || is_disrupted)
}

fn policy<'a>(spec: &'a PodSpec, container: &'a Container) -> Option<&'a str> {
    let own = container.restart_policy.as_deref();
    own.or(spec.restart_policy.as_deref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_mount_kills_only_a_container_that_may_restart() {
        // Each row has the pod's restart policy, the container's, and `Some(true)` if the container
        // is killed and restarted.
        for (of_pod, own, expected) in [
            ("Always", None, Some(true)),
            ("OnFailure", None, Some(true)),
            ("Never", None, None),
            ("Never", Some("Always"), Some(true)),
            ("Always", Some("Never"), None),
        ] {
            let spec = PodSpec {
                restart_policy: Some(of_pod.into()),
                ..PodSpec::default()
            };
            let container = Container {
                restart_policy: own.map(String::from),
                ..Container::default()
            };
            let request = for_volume(&spec, &container, "data");
            assert_eq!(request.map(|request| request.restarts), expected);
        }
    }
}
