//! Explains why a pod is unhealthy. The explanation goes into a *finding*, an entry of the health
//! report, together with a [`Fix`]: the next step for the user, such as reading the pod's logs.

use super::state::{CRASH_LOOP_RESTARTS, ContainerStatus, Pod};
use crate::events::{self, Event};
use crate::report::{Finding, Fix, Reference, count};
use crate::scan::Scan;
use caravel_pod::messages::{FAILED_TO_PULL, LIVENESS_PROBE, STARTUP_PROBE, start_error_cause};
use caravel_scheduler::explain::without_preemption;
use caravel_store::Entry;

/// Appends the explanation for the pod in `entry` to a finding about that pod or its workload, and
/// sets the finding's fix.
pub(super) fn append<'a>(scan: &Scan<'a>, entry: &'a Entry, finding: &mut Finding) {
    if let Some(pod) = scan.parse::<Pod>(entry) {
        let (cause, fix) = of_pod(scan, entry, &pod, finding);
        finding.cause = format!("{} {cause}", finding.cause).trim().to_owned();
        finding.fix = fix;
    }
}

/// Returns the first explanation that applies:
///
/// 1. The pod as a whole is terminating, has failed, has no node, or waits for a resize.
/// 2. A container cannot start, or has exited (`of_container`).
/// 3. An init container is still running.
/// 4. Otherwise, the message of the newest Warning event, or of a condition that is false.
fn of_pod(scan: &Scan<'_>, entry: &Entry, pod: &Pod, finding: &Finding) -> (String, Fix) {
    let Pod { spec, status, .. } = pod;
    let (owner, reason) = (&finding.about, finding.reason.as_str());
    let reference = scan.reference(entry);
    if entry.meta.is_terminating() {
        let cause = match entry.meta.finalizers.as_slice() {
            [] => format!("Node {} has not stopped it.", spec.node_name),
            finalizers => format!("It waits for the finalizers {}.", finalizers.join(", ")),
        };
        return (cause, Fix::Describe(reference));
    }
    if status.phase == "Failed" && !status.message.is_empty() {
        return (status.message.clone(), Fix::Describe(reference));
    }
    if spec.node_name.is_empty() {
        let scheduled = status.conditions.get("PodScheduled");
        let cause = match scheduled {
            Some(condition) => without_preemption(&condition.message).to_owned(),
            None => format!("It is waiting for the scheduler {:?}.", spec.scheduler_name),
        };
        return (cause, Fix::Explain(reference));
    }
    // Mention an unapplied resize only if it is the finding's reason.
    if let Some(resize) = status
        .unapplied_resize()
        .filter(|resize| resize.r#type == reason)
    {
        let cause = format!("Its resize has not been applied. {}", resize.message);
        return (cause, Fix::Describe(reference));
    }
    let warnings = events::of(scan, entry);
    // Check the containers that are not ready first. Skip completed ones, unless they have
    // restarted and are not ready.
    let mut containers = Vec::from_iter(status.all_containers().filter(|container| {
        !container.has_completed() || (container.restart_count > 0 && !container.ready)
    }));
    containers.sort_by_key(|container| container.ready);
    let container_cause = containers
        .iter()
        .find_map(|container| of_container(container, pod, &warnings, &reference, owner));
    if let Some(explanation) = container_cause {
        return explanation;
    }
    let mut init = status.init_container_statuses.iter();
    if let Some(init) = init.find(|init| init.state.running.is_some() && !init.ready)
        && status.phase == "Pending"
        && warnings.is_empty()
    {
        let cause = format!("Init container {} has not finished.", init.name);
        return (cause, Fix::Logs(reference));
    }
    let unmet = status
        .conditions
        .iter()
        .filter(|condition| condition.status == "False");
    let mut messages = warnings
        .iter()
        .map(|event| &event.message)
        .chain(unmet.map(|condition| &condition.message));
    let message = messages.find(|message| !message.is_empty()).cloned();
    let cause =
        message.unwrap_or_else(|| format!("Node {} does not report it as ready.", spec.node_name));
    (cause, Fix::Describe(reference))
}

/// Explains one container's failure, if it has one. `reference` names the pod. `owner` names the
/// subject of the finding, which is the object that the user should edit.
fn of_container(
    container: &ContainerStatus,
    pod: &Pod,
    warnings: &[Event],
    reference: &Reference,
    owner: &Reference,
) -> Option<(String, Fix)> {
    let ContainerStatus {
        name, image, state, ..
    } = container;
    let warning = |prefix: &str| {
        warnings
            .iter()
            .map(|event| &event.message)
            .find(|message| message.starts_with(prefix))
    };
    if container.cannot_start() {
        let message = &state.waiting.message;
        let cause = if !container.waits_for_image() {
            format!("Container {name} cannot start: {message}")
        } else if let Some(failure) = warning(FAILED_TO_PULL) {
            // Prefer the Event, because the message of `ImagePullBackOff` may not say why the pull
            // failed.
            failure.clone()
        } else if message.contains(image) {
            message.clone()
        } else {
            format!("Image {image}: {message}")
        };
        return Some((cause, Fix::Edit(owner.clone())));
    }
    // An earlier exit explains nothing about a running container, unless it keeps restarting.
    let is_down_or_looping =
        state.running.is_none() || container.restart_count >= CRASH_LOOP_RESTARTS;
    let exit = container.last_exit().filter(|_| is_down_or_looping)?;
    let (mut cause, fix) = if exit.reason == "OOMKilled" {
        let spec = pod.spec.all_containers().find(|spec| spec.name == *name);
        let limit = spec.and_then(|spec| spec.resources.limits.get("memory"));
        let limit = limit
            .map(|limit| format!(" at its limit of {limit}"))
            .unwrap_or_default();
        (
            format!("Container {name} ran out of memory{limit}."),
            Fix::Edit(owner.clone()),
        )
    } else if exit.reason == "StartError" {
        // The container has no log, so the cause comes from the exit message, without the
        // container's ID at its start.
        let why = start_error_cause(&exit.message);
        (
            format!(
                "Container {name} cannot start: {}.",
                why.trim_end_matches('.')
            ),
            Fix::Edit(owner.clone()),
        )
    } else {
        let message = exit.message.trim().trim_end_matches('.');
        let separator = if message.is_empty() { "" } else { ": " };
        (
            format!(
                "Container {name} exited with code {}{separator}{message}.",
                exit.exit_code
            ),
            Fix::Logs(reference.clone()),
        )
    };
    if container.restart_count > 0 {
        cause += &format!(" {}.", count(container.restart_count, "restart"));
    }
    // A failed liveness or startup probe may be the reason why the container was killed.
    if let Some(probe) = warning(LIVENESS_PROBE).or_else(|| warning(STARTUP_PROBE)) {
        cause += &format!(" {probe}");
    }
    Some((cause, fix))
}
