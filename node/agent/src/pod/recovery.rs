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

use super::observed::{Attempt, Observed, Probes, Stage, UNFINISHED};
use super::resize::cpu_and_memory;
use crate::container::label;
use crate::container::qos::inherited;
use crate::pod::termination::Termination;

/// Builds the observed state. `containers` and `sandbox` are the runtime's records of this pod.
/// A node has a second IP address if it is dual-stack.
pub(super) fn recover(
    pod: &Pod,
    containers: &[RuntimeContainer],
    sandbox: Option<&Sandbox>,
    (node_ip, second_node_ip): (IpAddr, Option<IpAddr>),
    now: Timestamp,
) -> Observed {
    // The status may show that the node was already terminating the pod, as in an eviction.
    let mut observed = Observed {
        host_ip: Some(node_ip),
        second_host_ip: second_node_ip,
        termination: Termination::in_status(pod),
        ..Observed::default()
    };
    // The sandbox is reused only if one of its containers was created since the last reboot.
    if let Some(sandbox) = sandbox
        && containers.iter().any(|container| !container.earlier_boot)
    {
        recover_sandbox(&mut observed, pod, sandbox);
    }
    add_attempts_from_runtime(&mut observed, pod, containers, now);
    // If the pod has finished and the runtime has no records of it, no attempts are rebuilt. The
    // pod's stored status then stays as it is.
    let is_final = caravel_pod::status::is_terminal(pod) && observed.attempts.is_empty();
    if !is_final {
        add_attempts_from_status(&mut observed, pod, sandbox, now);
    }
    for attempts in observed.attempts.values_mut() {
        attempts.sort_by_key(|attempt| attempt.restart_count);
    }
    observed
}

/// Recovers the sandbox's addresses and resources. `observed` must have the host's addresses.
fn recover_sandbox(observed: &mut Observed, pod: &Pod, sandbox: &Sandbox) {
    let status = pod.status.as_ref();
    if sandbox.spec.host_network {
        observed.ip = observed.host_ip;
        observed.second_ip = observed.second_host_ip;
    } else {
        let first = status.and_then(|status| status.pod_ip.as_ref());
        let second = status.and_then(|status| status.pod_ips.as_ref()?.get(1));
        observed.ip = first.and_then(|ip| ip.parse().ok());
        observed.second_ip = second.and_then(|entry| entry.ip.parse().ok());
    }
    // Without a known IP address, the sandbox counts as absent, so its setup step runs again.
    observed.sandbox = match observed.ip {
        Some(_) => Stage::Ready(()),
        None => Stage::Absent,
    };
    observed.resize.pod_cgroup = Some(cpu_and_memory(&sandbox.spec.resources));
    // The previous daemon may have resized the cgroups without updating the status. If the pod may
    // have been resized, all cgroup values are therefore written again.
    let may_be_resized = caravel_pod::resize::may_be_resized(pod);
    observed.resize.are_cgroups_unknown = may_be_resized;
    // `pod_level` is the `spec.resources` that the cgroup reflects. During a resize, the spec has
    // the wanted values, and only the status has the applied ones.
    observed.resize.pod_level = if may_be_resized {
        status.and_then(|status| status.resources.clone())
    } else {
        pod.spec.as_ref().and_then(|spec| spec.resources.clone())
    };
}

/// Adds an attempt for each of the runtime's containers, with its probe results and its resources.
fn add_attempts_from_runtime(
    observed: &mut Observed,
    pod: &Pod,
    containers: &[RuntimeContainer],
    now: Timestamp,
) {
    for container in containers {
        let Some(name) = container.labels().get(label::CONTAINER) else {
            continue;
        };
        let attempt = attempt_from_runtime(container, now);
        let status = statuses(pod).find(|status| id_of(&status.container_id) == Some(&attempt.id));
        let mut all = pod.spec.iter().flat_map(caravel_pod::spec::containers);
        let spec = all.find(|declared| declared.name == *name);
        let passed_startup_probe = match (status, &container.state) {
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
            started: passed_startup_probe,
            ready: status.is_some_and(|status| status.ready),
        };
        observed.probes.insert(attempt.id.clone(), probes);
        // A container without a status is assumed to run with the resources in its spec.
        // `inherited` fills in missing limits from the pod-level limits.
        let resources = (status.and_then(|status| status.resources.clone()))
            .or_else(|| spec?.resources.clone());
        let resources = inherited(resources.as_ref(), observed.resize.pod_level.as_ref());
        observed
            .resize
            .containers
            .insert(attempt.id.clone(), resources.unwrap_or_default());
        observed
            .attempts
            .entry(name.clone())
            .or_default()
            .push(attempt);
    }
}

/// Adds the attempts that only the pod's status shows.
fn add_attempts_from_status(
    observed: &mut Observed,
    pod: &Pod,
    sandbox: Option<&Sandbox>,
    now: Timestamp,
) {
    let sandbox_since = sandbox.map(|sandbox| sandbox.created_at);
    for status in statuses(pod) {
        for attempt in attempts_from_status(status, sandbox_since, now) {
            let known = observed.attempts.entry(status.name.clone()).or_default();
            let is_known = known.iter().any(|other| {
                other.id == attempt.id || other.restart_count == attempt.restart_count
            });
            if !is_known {
                known.push(attempt);
            }
        }
    }
}

/// Whether a container that has run for `seconds` must have passed this startup probe, because it
/// would otherwise have been killed by now. With a delay of 5 s and 30 tries, 10 s apart, that is
/// the case after 305 s.
fn has_outlived(probe: &Probe, seconds: i64) -> bool {
    let field = |value: Option<i32>, default| i64::from(value.unwrap_or(default));
    // A try that runs into its timeout delays the next one, so the longer of the two times counts.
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

/// Extracts the ID from a status's `containerID`. Any runtime counts, because the pod may have run
/// under a kubelet before a migration.
fn id_of(container_id: &Option<String>) -> Option<&str> {
    let (_runtime, id) = container_id.as_deref()?.split_once("://")?;
    ((1..=64).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric()))
        .then_some(id)
}

/// Builds an attempt from the runtime's record of a container.
fn attempt_from_runtime(record: &RuntimeContainer, now: Timestamp) -> Attempt {
    let text = |name: &str| record.labels().get(name).cloned().unwrap_or_default();
    let mut attempt = Attempt {
        id: record.id().to_owned(),
        restart_count: text(label::RESTART_COUNT).parse().unwrap_or(0),
        consecutive_restarts: text(label::CONSECUTIVE_RESTARTS).parse().unwrap_or(0),
        image: text(label::IMAGE),
        image_id: text(label::IMAGE_ID),
        // The image name as the spec wrote it, before normalization.
        requested_image: text(label::REQUESTED_IMAGE),
        // The container may have exited while the daemon was down, so that nothing has handled the
        // exit. An exited container therefore gets the state `Creating`. The pod's task then asks
        // the runtime for the real state at once, and handles the exit like any other.
        state: match record.state.is_running() {
            true => record.state.clone(),
            false => ContainerState::Creating,
        },
        message: None,
        // Serves as the exit time if the runtime has recorded none.
        exit_seen_at: now,
        start_failed: false,
        is_from_old_sandbox: false,
        must_restart: false,
        is_unfinished: false,
        superseded: false,
    };
    if record.earlier_boot {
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
    // `ended` is the attempt's `terminated` state. Without one, the attempt counts as interrupted
    // now, with exit code 255.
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
            is_unfinished: reason == Some(UNFINISHED),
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
    let last_state = status
        .last_state
        .as_ref()
        .and_then(|state| state.terminated.as_ref());
    let last_state_id = last_state.and_then(|terminated| id_of(&terminated.container_id));
    if last_state_id == Some(id) {
        // The container is waiting to restart, so `lastState` describes its latest attempt.
        return vec![attempt(id, restart_count, last_state)];
    }
    // Otherwise, `state` describes the latest attempt, and `lastState` the one before it.
    let current = attempt(
        id,
        restart_count,
        state.and_then(|state| state.terminated.as_ref()),
    );
    match last_state_id {
        Some(previous_id) if restart_count > 0 => {
            vec![attempt(previous_id, restart_count - 1, last_state), current]
        }
        _ => vec![current],
    }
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
