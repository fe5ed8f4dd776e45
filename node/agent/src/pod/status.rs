//! Computes a pod's status from its observed state. It does no I/O.
//!
//! An *attempt* is one run of a container. The pod's *outcome* is the phase that it is heading for,
//! which can be Succeeded or Failed while containers still run.
//!
//! Phases, reasons and messages follow pkg/kubelet (getPhase, convertToAPIContainerStatuses) and
//! pkg/kubelet/status/generate.go. Conditions that other components own, such as those of readiness
//! gates, are never changed.

pub mod conditions;
pub mod patch;
pub mod phase;
mod waiting;

use std::net::IpAddr;

use caravel_api::time;
use caravel_pod::qos;
use caravel_pod::resources::{requests, written as to_api_quantities};
use caravel_pod::restart::{may_restart_all, should_restart};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    Container, ContainerState as ApiState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStatus, HostIP, Pod, PodIP, PodSpec, PodStatus, VolumeMount, VolumeMountStatus,
};

use super::observed::{Attempt, ImageState, Observed};
use super::plan::backoff;
use super::plan::order::{self, Role, image};
use super::resize;
use super::termination::FENCED;
use conditions::ConditionInputs;
use phase::Phase;
use waiting::waiting;

/// How long a failed pull shows as ErrImagePull before it shows as ImagePullBackOff.
pub(crate) const PULL_ERROR_DURATION: SignedDuration = SignedDuration::from_secs(3);

/// Computes the whole status. `previous` is the last computed status. Its transition times are kept
/// for the conditions that have not changed.
pub(crate) fn status(
    pod: &Pod,
    observed: &Observed,
    previous: Option<&PodStatus>,
    now: Timestamp,
) -> PodStatus {
    let previous = previous.or(pod.status.as_ref());
    let Some(spec) = &pod.spec else {
        return PodStatus::default();
    };
    let outcome = phase::outcome(pod, observed, now);
    let (reason, message) = reason_and_message(pod, observed, now);
    // A pod that was rejected never had containers, so it has no container statuses.
    let never_ran = outcome.is_final()
        && observed.attempts.is_empty()
        && previous.is_none_or(|old| {
            old.container_statuses.is_none() && old.init_container_statuses.is_none()
        });
    // This computes one of the three lists of container statuses.
    let statuses_of = |list: &mut dyn Iterator<Item = (&Container, Role)>,
                       previous_list: Option<&Vec<ContainerStatus>>|
     -> Option<Vec<ContainerStatus>> {
        let statuses: Vec<_> = list
            .map(|(container, role)| {
                container_status(
                    pod,
                    container,
                    role,
                    observed,
                    previous_list.and_then(|all| all.iter().find(|old| old.name == container.name)),
                    outcome,
                    now,
                )
            })
            .collect();
        (!statuses.is_empty() && !never_ran).then_some(statuses)
    };
    let init = statuses_of(
        &mut order::containers(spec).filter(|(_, role)| *role != Role::Main),
        previous.and_then(|old| old.init_container_statuses.as_ref()),
    );
    let main = statuses_of(
        &mut order::containers(spec).filter(|(_, role)| *role == Role::Main),
        previous.and_then(|old| old.container_statuses.as_ref()),
    );
    let ephemeral_specs: Vec<Container> = order::ephemeral(spec).collect();
    let ephemeral = statuses_of(
        &mut ephemeral_specs
            .iter()
            .map(|container| (container, Role::Ephemeral)),
        previous.and_then(|old| old.ephemeral_container_statuses.as_ref()),
    );
    let sidecars = init.iter().flatten().filter(|status| {
        spec.init_containers
            .iter()
            .flatten()
            .any(|container| container.name == status.name && order::is_sidecar(container))
    });
    let unready = sidecars
        .chain(main.iter().flatten())
        .filter(|status| !status.ready)
        .map(|status| status.name.clone())
        .collect();
    let inputs = condition_inputs(pod, spec, observed, previous, outcome, unready);
    let ips = pod_ips(observed, previous);
    let hosts = host_ips(observed, previous);
    PodStatus {
        phase: Some(phase::phase(pod, observed, outcome).as_str().into()),
        conditions: Some(conditions::conditions(pod, &inputs, previous, now)),
        message: message.or_else(|| previous.and_then(|old| old.message.clone())),
        reason: reason.or_else(|| previous.and_then(|old| old.reason.clone())),
        host_ip: hosts.iter().flatten().next().cloned(),
        host_ips: hosts.map(|all| all.into_iter().map(|ip| HostIP { ip }).collect()),
        pod_ip: ips.iter().flatten().next().cloned(),
        pod_ips: ips.map(|all| all.into_iter().map(|ip| PodIP { ip }).collect()),
        start_time: Some(
            previous
                .and_then(|old| old.start_time.clone())
                .unwrap_or_else(|| time::time(now)),
        ),
        qos_class: Some(
            pod.status
                .as_ref()
                .and_then(|status| status.qos_class.clone())
                .unwrap_or_else(|| qos::class(spec).to_owned()),
        ),
        observed_generation: pod.metadata.generation,
        allocated_resources: Some(to_api_quantities(&requests(spec)))
            .filter(|resources| !resources.is_empty()),
        // Once the pod has a cgroup, report the pod-level resources that the cgroup enforces.
        resources: match observed.resize.pod_cgroup {
            Some(_) => observed.resize.pod_level.clone(),
            None => spec.resources.clone(),
        },
        init_container_statuses: init,
        container_statuses: main,
        ephemeral_container_statuses: ephemeral,
        ..PodStatus::default()
    }
}

/// Explains why the node rejected or terminated the pod, if it did.
fn reason_and_message(
    pod: &Pod,
    observed: &Observed,
    now: Timestamp,
) -> (Option<String>, Option<String>) {
    match (&observed.refused, &observed.termination) {
        (Some(refusal), _) => (
            Some(refusal.reason.clone()),
            Some(format!("Pod was rejected: {}", refusal.message)),
        ),
        (None, Some(termination)) => (
            Some(termination.cause.reason().into()),
            Some(termination.message.clone()),
        ),
        (None, None) if phase::is_past_deadline(pod, observed, now) => (
            Some("DeadlineExceeded".into()),
            Some("Pod was active on the node longer than the specified deadline".into()),
        ),
        (None, None) => (None, None),
    }
}

/// Collects the inputs of the pod's conditions. `unready` names the containers that are not ready.
fn condition_inputs(
    pod: &Pod,
    spec: &PodSpec,
    observed: &Observed,
    previous: Option<&PodStatus>,
    outcome: Phase,
    unready: Vec<String>,
) -> ConditionInputs {
    let was_initialized = previous
        .into_iter()
        .flat_map(|status| status.conditions.iter().flatten())
        .any(|condition| condition.type_ == "Initialized" && condition.status == "True");
    ConditionInputs {
        outcome,
        // This field becomes the condition PodReadyToStartContainers. A restarted daemon sets up
        // the volumes again, which must not change that condition for a pod that has already run.
        is_ready_to_start: observed.sandbox.is_ready()
            && (observed.volumes.is_ready() || !observed.attempts.is_empty())
            && !observed.cleaned,
        incomplete_init_containers: if was_initialized {
            // A pod stays Initialized even if a sidecar stops or its init containers run again.
            Vec::new()
        } else {
            order::incomplete(pod, observed)
        },
        // Fencing stops a pod that has opted in to it if the node cannot renew its Lease.
        disruption: (observed.termination.as_ref())
            .filter(|termination| termination.cause.is_disruption())
            .map(|termination| termination.message.clone())
            .or_else(|| {
                (observed.is_stopped_by_fencing && outcome == Phase::Failed)
                    .then(|| FENCED.to_owned())
            }),
        // This says whether a `RestartAllContainers` rule is being applied, if the pod has one.
        restarting: may_restart_all(spec)
            .then_some(observed.is_restarting_all && !outcome.is_final()),
        resize_pending: observed
            .resize
            .pending
            .clone()
            .filter(|_| !outcome.is_final()),
        is_resizing: !outcome.is_final() && resize::is_in_progress(spec, observed),
        resize_error: observed.resize.error.clone(),
        unready,
    }
}

fn pod_ips(observed: &Observed, previous: Option<&PodStatus>) -> Option<Vec<String>> {
    addresses(observed.ip, observed.second_ip).or_else(|| {
        let previous = previous?;
        let mut ips = vec![previous.pod_ip.clone()?];
        let further = previous.pod_ips.iter().flatten().skip(1);
        ips.extend(further.map(|entry| entry.ip.clone()));
        Some(ips)
    })
}

fn host_ips(observed: &Observed, previous: Option<&PodStatus>) -> Option<Vec<String>> {
    addresses(observed.host_ip, observed.second_host_ip)
        .or_else(|| Some(vec![previous?.host_ip.clone()?]))
}

fn addresses(first: Option<IpAddr>, second: Option<IpAddr>) -> Option<Vec<String>> {
    first.map(|first| Vec::from_iter([first].iter().chain(&second).map(ToString::to_string)))
}

/// Computes the status of one container. `previous` is its entry in the pod's previous status.
fn container_status(
    pod: &Pod,
    container: &Container,
    role: Role,
    observed: &Observed,
    previous: Option<&ContainerStatus>,
    outcome: Phase,
    now: Timestamp,
) -> ContainerStatus {
    let attempts = observed
        .attempts
        .get(&container.name)
        .map_or(&[][..], Vec::as_slice);
    let last = attempts.last();
    if last.is_none()
        && let Some(previous) = previous
        && let Some(status) =
            status_without_attempts(pod, container, role, observed, previous, outcome, now)
    {
        return status;
    }
    let running = last.filter(|attempt| attempt.may_be_running());
    let (state, last_state) =
        state_and_last_state(pod, container, role, observed, attempts, outcome, now);
    // An init container runs again after a reboot, but the API may forbid it to leave the completed
    // state. It then keeps its stored status.
    if state.terminated.is_none()
        && let Some(completed) = immutable_init_status(pod, container, role)
    {
        return completed.clone();
    }
    let probes = running.and_then(|attempt| observed.probes.get(&attempt.id));
    let started = probes.is_some_and(|probes| probes.started && probes.post_start_done);
    let ready = match role {
        Role::Init => last
            .and_then(Attempt::exit)
            .is_some_and(|exit| exit.code == 0),
        Role::Ephemeral => false,
        Role::Sidecar | Role::Main => started && probes.is_some_and(|probes| probes.ready),
    };
    let enforced_resources =
        running.and_then(|attempt| observed.resize.containers.get(&attempt.id));
    // After a reboot, only the previous status still has the user that an attempt ran as.
    let user = last.and_then(|attempt| {
        let previous =
            previous.filter(|previous| previous.container_id == Some(container_id(&attempt.id)));
        let read = observed.users.get(&attempt.id).cloned().flatten();
        read.or_else(|| previous?.user.clone())
    });
    ContainerStatus {
        user,
        allocated_resources_status: observed
            .devices
            .get(&container.name)
            .filter(|_| role == Role::Main)
            .cloned(),
        name: container.name.clone(),
        image: last.map_or_else(
            || image(container).to_owned(),
            |attempt| attempt.image.clone(),
        ),
        image_id: last
            .map(|attempt| attempt.image_id.clone())
            .unwrap_or_default(),
        container_id: last.map(|attempt| container_id(&attempt.id)),
        restart_count: i32::try_from(last.map_or_else(
            || previous.map_or(0, |old| old.restart_count.unsigned_abs()),
            |attempt| attempt.restart_count,
        ))
        .unwrap_or(i32::MAX),
        ready,
        started: Some(started),
        state: Some(state),
        last_state,
        allocated_resources: container
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.clone()),
        resources: Some(resize::reported(container, enforced_resources)),
        volume_mounts: mounts(container),
        ..ContainerStatus::default()
    }
}

/// Derives the status of a container without attempts from its previous status. The runtime's
/// records may be gone after a reboot or a cleanup, while the API still has the status. Returns
/// `None` if the container simply waits to be started.
fn status_without_attempts(
    pod: &Pod,
    container: &Container,
    role: Role,
    observed: &Observed,
    previous: &ContainerStatus,
    outcome: Phase,
    now: Timestamp,
) -> Option<ContainerStatus> {
    let ran = previous.container_id.is_some();
    // An ephemeral container never runs twice.
    if role == Role::Ephemeral && ran {
        return Some(vanished_status(previous));
    }
    // In a finished pod, a container that ran or was due to start is shown as terminated.
    if outcome.is_final() {
        let was_due = ran || (role == Role::Main && order::initialized(pod, observed));
        return Some(if was_due {
            vanished_status(previous)
        } else {
            previous.clone()
        });
    }
    let had_terminated = previous
        .state
        .as_ref()
        .is_some_and(|state| state.terminated.is_some());
    if !had_terminated {
        return None;
    }
    // A terminated init container keeps its status. Any other container waits to run again.
    let mut kept = previous.clone();
    if role != Role::Init {
        kept.last_state = kept.state.take();
        kept.state = Some(waiting(pod, container, observed, None, now));
        kept.ready = false;
        kept.started = Some(false);
    }
    Some(kept)
}

/// Computes a container's `state` and `lastState` from its attempts, of which the newest is last.
fn state_and_last_state(
    pod: &Pod,
    container: &Container,
    role: Role,
    observed: &Observed,
    attempts: &[Attempt],
    outcome: Phase,
    now: Timestamp,
) -> (ApiState, Option<ApiState>) {
    let Some((last, older_attempts)) = attempts.split_last() else {
        return (waiting(pod, container, observed, None, now), None);
    };
    let second_last_exit = older_attempts.last().and_then(terminated);
    let pod_spec = pod.spec.as_ref();
    // The node may force a restart that the restart policy forbids, such as for a new image under
    // the policy Never. The container must then show as waiting: once it has shown as terminated,
    // the API would reject a status in which it runs again.
    let exit_code = last.exit().map_or(0, |exit| exit.code);
    let is_restart_forced = last.must_restart
        && pod_spec.is_some_and(|pod_spec| !should_restart(pod_spec, container, exit_code));
    // A *suspended* pod is stopped for now, such as during a node shutdown, and runs again later.
    // Its containers show as terminated meanwhile, unless their restart is forced.
    let is_restart_pending = !outcome.is_final()
        && (observed.suspended.is_none() || is_restart_forced)
        && pod.metadata.deletion_timestamp.is_none()
        && pod_spec.is_some_and(|pod_spec| phase::restarts(pod_spec, container, role, last));
    match &last.state {
        caravel_runtime::ContainerState::Creating => (
            waiting(pod, container, observed, None, now),
            second_last_exit,
        ),
        caravel_runtime::ContainerState::Running(started) => {
            let started_at = Some(time::time(started.started_at));
            let state = ApiState {
                running: Some(ContainerStateRunning { started_at }),
                ..ApiState::default()
            };
            (state, second_last_exit)
        }
        // The attempt has exited, and the container waits to restart. The exit moves to
        // `lastState`.
        _ if is_restart_pending
            && (is_restart_forced || is_restart_delayed(container, last, observed, now)) =>
        {
            let state = waiting(pod, container, observed, Some(last), now);
            (state, terminated(last))
        }
        // The attempt has exited, and the container restarts at once, after a suspension, or never.
        _ => (terminated(last).unwrap_or_default(), second_last_exit),
    }
}

/// Whether the restart of an exited container is delayed. The causes are a back-off, a restart of
/// all containers (`superseded`), a problem with the node's Lease, a failed creation, and a failed
/// pull.
fn is_restart_delayed(
    container: &Container,
    last: &Attempt,
    observed: &Observed,
    now: Timestamp,
) -> bool {
    backoff::after(container, last).is_some_and(|next| next.waits(now))
        || last.superseded
        || observed.lease_problem.is_some()
        || observed.start_failures.contains_key(&container.name)
        || matches!(
            observed.images.get(&container.name),
            Some(ImageState::Failed { .. })
        )
}

/// Returns the stored status of a completed init container, if the API forbids changing it. The API
/// allows a change only if the pod's restart policy is Always, or the pod has a
/// `RestartAllContainers` rule.
fn immutable_init_status<'a>(
    pod: &'a Pod,
    container: &Container,
    role: Role,
) -> Option<&'a ContainerStatus> {
    let pod_spec = pod.spec.as_ref()?;
    let policy = pod_spec.restart_policy.as_deref()?;
    if role != Role::Init || policy == "Always" || may_restart_all(pod_spec) {
        return None;
    }
    let statuses = pod.status.as_ref()?.init_container_statuses.as_ref()?;
    let stored = statuses
        .iter()
        .find(|status| status.name == container.name)?;
    let exit_code = stored.state.as_ref()?.terminated.as_ref()?.exit_code;
    (exit_code == 0).then_some(stored)
}

/// The status of a container that will not be started again, and of which the runtime has no
/// record.
fn vanished_status(previous: &ContainerStatus) -> ContainerStatus {
    let mut kept = previous.clone();
    let state = kept.state.get_or_insert_default();
    state.running = None;
    state.waiting = None;
    if state.terminated.is_none() {
        // The kubelet reports this exit code, that of SIGKILL, for a container that has vanished.
        state.terminated = Some(ContainerStateTerminated {
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".into()),
            ..ContainerStateTerminated::default()
        });
        kept.ready = false;
    }
    kept.started = Some(false);
    kept
}

fn mounts(container: &Container) -> Option<Vec<VolumeMountStatus>> {
    let mounts = container
        .volume_mounts
        .as_ref()
        .filter(|mounts| !mounts.is_empty())?;
    let status_of = |mount: &VolumeMount| VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only: mount.read_only.filter(|only| *only),
        recursive_read_only: (mount.read_only == Some(true)).then(|| {
            match mount.recursive_read_only.as_deref() {
                Some("IfPossible" | "Enabled") => "Enabled",
                _ => "Disabled",
            }
            .into()
        }),
        volume_status: None,
    };
    Some(mounts.iter().map(status_of).collect())
}

fn terminated(attempt: &Attempt) -> Option<ApiState> {
    let exit = attempt.exit()?;
    let reason = attempt.reason(&exit);
    let terminated = ContainerStateTerminated {
        container_id: Some(container_id(&attempt.id)),
        exit_code: exit.code,
        signal: None,
        reason: Some(reason.into()),
        message: attempt.message.clone().filter(|text| !text.is_empty()),
        started_at: Some(time::time(exit.started_at)),
        finished_at: Some(time::time(exit.finished_at)),
    };
    Some(ApiState {
        terminated: Some(terminated),
        ..ApiState::default()
    })
}

fn container_id(id: &str) -> String {
    format!("caravel://{id}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::Refusal;
    use serde_json::json;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    fn pod() -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {"containers": [{
            "name": "main", "image": "a:1",
            "resources": {"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}},
            "volumeMounts": [
                {"name": "a", "mountPath": "/a"},
                {"name": "b", "mountPath": "/b", "readOnly": true},
                {"name": "c", "mountPath": "/c", "readOnly": true, "recursiveReadOnly": "IfPossible"},
            ],
        }]}}))
        .unwrap()
    }

    #[test]
    fn the_status_shows_a_containers_resources_and_mounts() {
        let status = status(&pod(), &Observed::default(), None, at(0));
        let main = serde_json::to_value(&status.container_statuses.unwrap()[0]).unwrap();
        assert_eq!(
            main["resources"],
            json!({"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}})
        );
        assert_eq!(main["allocatedResources"], json!({"cpu": "1"}));
        assert_eq!(
            main["volumeMounts"],
            json!([
                {"name": "a", "mountPath": "/a"},
                {"name": "b", "mountPath": "/b", "readOnly": true, "recursiveReadOnly": "Disabled"},
                {"name": "c", "mountPath": "/c", "readOnly": true, "recursiveReadOnly": "Enabled"},
            ])
        );
    }

    #[test]
    fn a_rejected_pod_stays_failed() {
        let mut pod = pod();
        let observed = Observed {
            refused: Some(Refusal {
                reason: "OutOfcpu".into(),
                message: "too much".into(),
            }),
            ..Observed::default()
        };
        let first = status(&pod, &observed, None, at(0));
        let summary = |status: &PodStatus| {
            (
                status.phase.clone(),
                status.reason.clone(),
                status.message.clone(),
                status.container_statuses.is_none(),
            )
        };
        let expected = (
            Some("Failed".into()),
            Some("OutOfcpu".into()),
            Some("Pod was rejected: too much".into()),
            true,
        );
        assert_eq!(summary(&first), expected);
        assert_eq!(
            crate::pod::plan::plan(&pod, &observed, at(0)),
            [],
            "no step is planned until the rejection has been reported"
        );
        // A restarted daemon learns of the rejection only from the API.
        pod.status = Some(first);
        assert_eq!(
            summary(&status(&pod, &Observed::default(), None, at(9))),
            expected
        );
    }
}
