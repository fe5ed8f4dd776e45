//! Rebuilds a pod's `Observed` state after the daemon has restarted. It does no I/O.
//!
//! An *attempt* is one run of a container. The runtime's records of containers are the primary
//! source. The pod's status in the API fills in the attempts that have no record: those whose
//! record is lost, those that failed to start, and those that ran under a kubelet or under a
//! release that kept no records.

use std::net::IpAddr;

use caravel_runtime::{Container as RuntimeContainer, ContainerState, Exit, Sandbox};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, Probe};

use super::observed::{Attempt, Observed, Probes, Stage};
use super::resize::cpu_and_memory;
use crate::container::label;
use crate::container::qos::inherited;
use crate::pod::termination::Termination;

/// Builds the observed state. `found` and `sandbox` are the runtime's records of this pod's
/// containers and of its sandbox. A node has a second IP address if it is dual-stack.
pub(super) fn recover(
    pod: &Pod,
    found: &[RuntimeContainer],
    sandbox: Option<&Sandbox>,
    (node_ip, second_node_ip): (IpAddr, Option<IpAddr>),
    now: Timestamp,
) -> Observed {
    let mut observed = Observed {
        host_ip: Some(node_ip),
        second_host_ip: second_node_ip,
        termination: Termination::in_status(pod),
        ..Observed::default()
    };
    // Reuse the sandbox only if one of its containers was created since the last reboot.
    if let Some(sandbox) = sandbox.filter(|_| found.iter().any(|container| !container.earlier_boot))
    {
        let reported = pod
            .status
            .as_ref()
            .and_then(|status| status.pod_ip.as_ref());
        observed.ip = match sandbox.spec.host_network {
            true => Some(node_ip),
            false => reported.and_then(|ip| ip.parse().ok()),
        };
        let reported = pod
            .status
            .as_ref()
            .and_then(|status| status.pod_ips.as_ref()?.get(1));
        observed.second_ip = match sandbox.spec.host_network {
            true => second_node_ip,
            false => reported.and_then(|entry| entry.ip.parse().ok()),
        };
        observed.sandbox = observed.ip.map_or(Stage::Absent, |_| Stage::Ready(()));
        observed.resize.pod = Some(cpu_and_memory(&sandbox.spec.resources));
        // The previous daemon may have resized the cgroups without updating the status. If the pod
        // may have been resized, all cgroup values are therefore written again.
        observed.resize.are_cgroups_unknown = caravel_pod::resize::may_be_resized(pod);
        observed.resize.pod_level = match observed.resize.are_cgroups_unknown {
            true => pod
                .status
                .as_ref()
                .and_then(|status| status.resources.clone()),
            false => pod.spec.as_ref().and_then(|spec| spec.resources.clone()),
        };
    }
    for container in found {
        let Some(name) = container.labels().get(label::CONTAINER) else {
            continue;
        };
        let attempt = attempt_from_runtime(container, now);
        let status = statuses(pod).find(|status| id_of(&status.container_id) == Some(&attempt.id));
        let mut all = pod.spec.iter().flat_map(caravel_pod::spec::containers);
        let spec = all.find(|declared| declared.name == *name);
        let started = match (status, &container.state) {
            (Some(status), _) => status.started.unwrap_or(false),
            // Without an API server, a static pod has no status. Infer the result of the startup
            // probe from the container's age.
            (None, ContainerState::Running(run)) => spec
                .and_then(|declared| declared.startup_probe.as_ref())
                .is_some_and(|probe| {
                    has_outlived(probe, now.as_second() - run.started_at.as_second())
                }),
            (None, _) => false,
        };
        let probes = Probes {
            // The postStart hook counts as finished.
            post_start_done: true,
            started,
            ready: status.is_some_and(|status| status.ready),
        };
        observed.probes.insert(attempt.id.clone(), probes);
        // A container without a status is assumed to run with the resources in its spec.
        // `inherited` fills in missing limits from the pod-level limits.
        let resources = (status.and_then(|status| status.resources.clone()))
            .or_else(|| spec?.resources.clone());
        let resources = inherited(resources.as_ref(), observed.resize.pod_level.as_ref());
        (observed.resize.containers).insert(attempt.id.clone(), resources.unwrap_or_default());
        observed
            .attempts
            .entry(name.clone())
            .or_default()
            .push(attempt);
    }
    // Add the attempts that only the status shows. Skip this for a finished pod of which the
    // runtime has no records, so that its status is left as it is.
    let is_final = caravel_pod::status::is_terminal(pod) && observed.attempts.is_empty();
    for status in statuses(pod).filter(|_| !is_final) {
        for attempt in attempts_from_status(status, sandbox.map(|sandbox| sandbox.created_at), now)
        {
            let known = observed.attempts.entry(status.name.clone()).or_default();
            if !known
                .iter()
                .any(|other| other.id == attempt.id || other.restart_count == attempt.restart_count)
            {
                known.push(attempt);
            }
        }
    }
    for attempts in observed.attempts.values_mut() {
        attempts.sort_by_key(|attempt| attempt.restart_count);
    }
    observed
}

/// Whether a container that has run for `seconds` must have passed this startup probe, because it
/// would otherwise have been killed by now.
fn has_outlived(probe: &Probe, seconds: i64) -> bool {
    let field = |value: Option<i32>, default| i64::from(value.unwrap_or(default));
    let period = field(probe.period_seconds, 10).max(field(probe.timeout_seconds, 1));
    seconds > field(probe.initial_delay_seconds, 0) + period * field(probe.failure_threshold, 3)
}

fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let lists = pod.status.iter().flat_map(|status| {
        [
            &status.init_container_statuses,
            &status.container_statuses,
            &status.ephemeral_container_statuses,
        ]
    });
    lists.flatten().flatten()
}

/// Extracts the ID from a status's `containerID`. Any runtime counts, because the pod may have run under a kubelet before a migration.
fn id_of(container_id: &Option<String>) -> Option<&str> {
    let (_runtime, id) = container_id.as_deref()?.split_once("://")?;
    ((1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric()))
        .then_some(id)
}

/// Builds an attempt from the runtime's record of a container.
fn attempt_from_runtime(found: &RuntimeContainer, now: Timestamp) -> Attempt {
    let text = |name: &str| found.labels().get(name).cloned().unwrap_or_default();
    let mut attempt = Attempt {
        id: found.id().to_owned(),
        restart_count: text(label::RESTART_COUNT).parse().unwrap_or(0),
        consecutive_restarts: text(label::CONSECUTIVE_RESTARTS).parse().unwrap_or(0),
        image: text(label::IMAGE),
        image_id: text(label::IMAGE_ID),
        // The image name as the spec wrote it, before normalization.
        requested_image: text(label::REQUESTED_IMAGE),
        // An exited container is recorded as `Creating`, which makes the pod's task query its state
        // at once. An exit during the daemon's downtime is then handled like any other exit.
        state: match found.state.is_running() {
            true => found.state.clone(),
            false => ContainerState::Creating,
        },
        message: None,
        // Serves as the exit time if the runtime has recorded none.
        exit_seen_at: now,
        start_failed: false,
        is_from_old_sandbox: false,
        must_restart: false,
        superseded: false,
    };
    if found.earlier_boot {
        attempt.mark_from_old_sandbox();
    }
    attempt
}

/// Builds the last two attempts of a container from its status. An attempt that the status shows as
/// running counts as interrupted. `sandbox_since` is when the current sandbox was created, and an
/// earlier attempt is marked as being from an old sandbox.
fn attempts_from_status(
    status: &ContainerStatus,
    sandbox_since: Option<Timestamp>,
    now: Timestamp,
) -> Vec<Attempt> {
    let Some(id) = id_of(&status.container_id) else {
        return Vec::new();
    };
    let state = status.state.as_ref();
    let started = state.and_then(|state| state.running.as_ref()?.started_at.as_ref());
    let attempt = |id: &str, restart_count: u32, ended: Option<&ContainerStateTerminated>| {
        let reason = ended.and_then(|terminated| terminated.reason.as_deref());
        let finished_at = ended
            .and_then(|terminated| terminated.finished_at.as_ref())
            .map_or(now, |time| time.0);
        let started_at = ended.map_or(started, |terminated| terminated.started_at.as_ref());
        let exit = Exit {
            code: ended.map_or(255, |terminated| terminated.exit_code),
            signal: None,
            oom: reason == Some("OOMKilled"),
            started_at: started_at.map_or(finished_at, |time| time.0),
            finished_at,
        };
        Attempt {
            id: id.to_owned(),
            restart_count,
            consecutive_restarts: 0,
            image: status.image.clone(),
            image_id: status.image_id.clone(),
            requested_image: status.image.clone(),
            message: ended.and_then(|terminated| terminated.message.clone()),
            exit_seen_at: now,
            must_restart: false,
            superseded: false,
            start_failed: reason == Some("StartError"),
            is_from_old_sandbox: sandbox_since
                .is_none_or(|since| exit.started_at.as_second() < since.as_second()),
            state: match (ended, reason) {
                (None, _) | (_, Some("Unknown")) => ContainerState::Interrupted(exit),
                _ => ContainerState::Exited(exit),
            },
        }
    };
    let restart_count = u32::try_from(status.restart_count).unwrap_or(0);
    let last = status
        .last_state
        .as_ref()
        .and_then(|state| state.terminated.as_ref());
    let last_id = last.and_then(|terminated| id_of(&terminated.container_id));
    if last_id == Some(id) {
        // The container is waiting to restart, so `lastState` describes its latest attempt.
        return vec![attempt(id, restart_count, last)];
    }
    let current = attempt(
        id,
        restart_count,
        state.and_then(|state| state.terminated.as_ref()),
    );
    let previous = last_id.zip(restart_count.checked_sub(1));
    let previous = previous.map(|(id, restart_count)| attempt(id, restart_count, last));
    previous.into_iter().chain([current]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_counts_as_started_once_it_outlives_its_startup_probe_deadline() {
        let probe = Probe {
            initial_delay_seconds: Some(5),
            failure_threshold: Some(30),
            ..Probe::default()
        };
        for (seconds, expected) in [(-1000, false), (305, false), (306, true)] {
            assert_eq!(has_outlived(&probe, seconds), expected, "{seconds}");
        }
    }
}
