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
    let statuses_of = |list: &mut dyn Iterator<Item = (&Container, Role)>,
                       before: Option<&Vec<ContainerStatus>>|
     -> Option<Vec<ContainerStatus>> {
        let statuses: Vec<_> = list
            .map(|(container_spec, role)| {
                container(
                    pod,
                    container_spec,
                    role,
                    observed,
                    before.and_then(|all| all.iter().find(|old| old.name == container_spec.name)),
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
    let added: Vec<Container> = order::ephemeral(spec).collect();
    let ephemeral = statuses_of(
        &mut added.iter().map(|container| (container, Role::Ephemeral)),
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
        resources: match observed.resize.pod {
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
        phase: outcome,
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
        let (first, all) =
            previous.and_then(|previous| Some((previous.pod_ip.clone()?, &previous.pod_ips)))?;
        let second = all.iter().flatten().skip(1).map(|entry| entry.ip.clone());
        Some([first].into_iter().chain(second).collect())
    })
}

fn host_ips(observed: &Observed, previous: Option<&PodStatus>) -> Option<Vec<String>> {
    addresses(observed.host_ip, observed.second_host_ip)
        .or_else(|| Some(vec![previous?.host_ip.clone()?]))
}

fn addresses(first: Option<IpAddr>, second: Option<IpAddr>) -> Option<Vec<String>> {
    first.map(|first| Vec::from_iter([first].iter().chain(&second).map(ToString::to_string)))
}

/// Computes the status of one container. `before` is the container's previous status.
fn container(
    pod: &Pod,
    spec: &Container,
    role: Role,
    observed: &Observed,
    before: Option<&ContainerStatus>,
    outcome: Phase,
    now: Timestamp,
) -> ContainerStatus {
    let attempts = observed
        .attempts
        .get(&spec.name)
        .map_or(&[][..], Vec::as_slice);
    let last = attempts.last();
    if let (Role::Ephemeral, None, Some(before)) = (role, last, before)
        && before.container_id.is_some()
    {
        return lost(before);
    }
    // The runtime's records may be gone after a reboot or a cleanup, while the API still has the
    // container's status.
    if last.is_none()
        && let Some(before) = before
        && (before
            .state
            .as_ref()
            .is_some_and(|state| state.terminated.is_some())
            || outcome.is_final())
    {
        let ran = before.container_id.is_some();
        if outcome.is_final() && (ran || role == Role::Main && order::initialized(pod, observed)) {
            return lost(before);
        }
        let mut kept = before.clone();
        if outcome.is_final() || role == Role::Init {
            return kept;
        }
        kept.last_state = kept.state.take();
        kept.state = Some(waiting(pod, spec, observed, None, now));
        kept.ready = false;
        kept.started = Some(false);
        return kept;
    }
    let running = last.is_some_and(Attempt::running);
    let (state, last_state) = states(pod, spec, role, observed, attempts, outcome, now);
    if let Some(completed) =
        final_init_status(pod, spec, role).filter(|_| state.terminated.is_none())
    {
        return completed.clone();
    }
    let probes = last
        .filter(|_| running)
        .and_then(|attempt| observed.probes.get(&attempt.id));
    let started = running && probes.is_some_and(|probes| probes.started && probes.post_start_done);
    let ready = match role {
        Role::Init => last
            .and_then(Attempt::exit)
            .is_some_and(|exit| exit.code == 0),
        Role::Ephemeral => false,
        Role::Sidecar | Role::Main => started && probes.is_some_and(|probes| probes.ready),
    };
    let enforced_resources =
        (last.filter(|_| running)).and_then(|attempt| observed.resize.containers.get(&attempt.id));
    // After a reboot, only the previous status still has the user that an attempt ran as.
    let user = last.and_then(|attempt| {
        let before = before.filter(|before| before.container_id == Some(id(&attempt.id)));
        let read = observed.users.get(&attempt.id).cloned().flatten();
        read.or_else(|| before?.user.clone())
    });
    ContainerStatus {
        user,
        allocated_resources_status: observed
            .devices
            .get(&spec.name)
            .filter(|_| role == Role::Main)
            .cloned(),
        name: spec.name.clone(),
        image: last.map_or_else(|| image(spec).to_owned(), |attempt| attempt.image.clone()),
        image_id: last
            .map(|attempt| attempt.image_id.clone())
            .unwrap_or_default(),
        container_id: last.map(|attempt| id(&attempt.id)),
        restart_count: i32::try_from(last.map_or_else(
            || before.map_or(0, |old| old.restart_count.unsigned_abs()),
            |attempt| attempt.restart_count,
        ))
        .unwrap_or(i32::MAX),
        ready,
        started: Some(started),
        state: Some(state),
        last_state,
        allocated_resources: spec
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.clone()),
        resources: Some(resize::reported(spec, enforced_resources)),
        volume_mounts: mounts(spec),
        ..ContainerStatus::default()
    }
}

/// Computes a container's `state` and `lastState` from its attempts, of which the newest is last.
fn states(
    pod: &Pod,
    spec: &Container,
    role: Role,
    observed: &Observed,
    attempts: &[Attempt],
    outcome: Phase,
    now: Timestamp,
) -> (ApiState, Option<ApiState>) {
    let last = attempts.last();
    let previous = attempts.iter().rev().nth(1).and_then(terminated);
    // The node sometimes restarts a container regardless of its restart policy (`must_restart`).
    // Such a container is shown as waiting, never as terminated, because the API rejects a status
    // in which a container runs again after it has terminated permanently under its policy.
    let overrides_policy = pod.spec.as_ref().zip(last).is_some_and(|(pod_spec, last)| {
        let code = last.exit().map_or(0, |exit| exit.code);
        last.must_restart && !should_restart(pod_spec, spec, code)
    });
    // `observed.suspended` is set while no container of the pod may run.
    let will_restart = !outcome.is_final()
        && (observed.suspended.is_none() || overrides_policy)
        && pod.metadata.deletion_timestamp.is_none()
        && pod
            .spec
            .as_ref()
            .zip(last)
            .is_some_and(|(pod_spec, last)| phase::restarts(pod_spec, spec, role, last));
    match last {
        None => (waiting(pod, spec, observed, None, now), previous),
        Some(attempt) => match &attempt.state {
            caravel_runtime::ContainerState::Creating => {
                (waiting(pod, spec, observed, None, now), previous)
            }
            caravel_runtime::ContainerState::Running(started) => {
                let running = ContainerStateRunning {
                    started_at: Some(time::time(started.started_at)),
                };
                (
                    ApiState {
                        running: Some(running),
                        ..ApiState::default()
                    },
                    previous,
                )
            }
            _ if will_restart
                && (overrides_policy || is_restart_delayed(spec, attempt, observed, now)) =>
            {
                (
                    waiting(pod, spec, observed, Some(attempt), now),
                    terminated(attempt),
                )
            }
            _ => (terminated(attempt).unwrap_or_default(), previous),
        },
    }
}

/// Returns the stored status of an init container that has completed, if that status must be kept.
/// Init containers run again after a reboot, but the API rejects a status that shows this, unless
/// the pod's restart policy is Always.
fn final_init_status<'a>(
    pod: &'a Pod,
    spec: &Container,
    role: Role,
) -> Option<&'a ContainerStatus> {
    let policy = pod
        .spec
        .as_ref()
        .filter(|pod_spec| !may_restart_all(pod_spec))?
        .restart_policy
        .as_deref()?;
    let mut all = pod
        .status
        .as_ref()?
        .init_container_statuses
        .iter()
        .flatten();
    let known = all.find(|status| status.name == spec.name)?;
    let code = known.state.as_ref()?.terminated.as_ref()?.exit_code;
    (role == Role::Init && policy != "Always" && code == 0).then_some(known)
}

/// The status of a container that will not be started again, and of which the runtime has no
/// record.
fn lost(before: &ContainerStatus) -> ContainerStatus {
    let mut kept = before.clone();
    let state = kept.state.get_or_insert_default();
    (state.running, state.waiting, kept.started) = (None, None, Some(false));
    kept.ready &= state.terminated.is_some();
    state
        .terminated
        .get_or_insert_with(|| ContainerStateTerminated {
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".into()),
            ..ContainerStateTerminated::default()
        });
    kept
}

fn mounts(spec: &Container) -> Option<Vec<VolumeMountStatus>> {
    let mounts = spec
        .volume_mounts
        .as_ref()
        .filter(|mounts| !mounts.is_empty())?;
    let one = |mount: &VolumeMount| VolumeMountStatus {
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
    Some(mounts.iter().map(one).collect())
}

/// Whether the restart of an exited container is delayed. The causes are, in order: a back-off, a
/// restart of all containers, a problem with the node's Lease, a failed creation, and a failed
/// pull.
fn is_restart_delayed(
    spec: &Container,
    last: &Attempt,
    observed: &Observed,
    now: Timestamp,
) -> bool {
    backoff::after(spec, last).is_some_and(|next| next.waits(now))
        || last.superseded
        || observed.lease_problem.is_some()
        || observed.start_failures.contains_key(&spec.name)
        || matches!(
            observed.images.get(&spec.name),
            Some(ImageState::Failed { .. })
        )
}

fn terminated(attempt: &Attempt) -> Option<ApiState> {
    let exit = attempt.exit()?;
    let reason = attempt.reason(&exit);
    let terminated = ContainerStateTerminated {
        container_id: Some(id(&attempt.id)),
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

fn id(id: &str) -> String {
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
        let container_status =
            serde_json::to_value(&status.container_statuses.unwrap()[0]).unwrap();
        assert_eq!(
            container_status["resources"],
            json!({"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}})
        );
        assert_eq!(container_status["allocatedResources"], json!({"cpu": "1"}));
        assert_eq!(
            container_status["volumeMounts"],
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
