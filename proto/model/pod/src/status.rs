//! Reads and updates a pod's status. Upstream: `pkg/api/v1/pod/util.go` and
//! `pkg/controller/controller_utils.go`.

use caravel_api::time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};

pub fn phase(pod: &Pod) -> &str {
    pod.status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        .unwrap_or("Pending")
}

pub fn is_terminal(pod: &Pod) -> bool {
    is_terminal_phase(phase(pod))
}

/// Like [`is_terminal`], for callers that have only the phase.
pub fn is_terminal_phase(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// Whether the pod counts towards its controller's replicas: neither terminated nor being deleted.
pub fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && pod.metadata.deletion_timestamp.is_none()
}

pub fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status
        .as_ref()?
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_.as_str() == kind)
}

pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|condition| condition.status == "True")
}

/// Returns when the pod became ready, or `None` if it is not ready.
pub fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let condition = condition(pod, "Ready").filter(|condition| condition.status == "True")?;
    condition.last_transition_time.as_ref().map(|time| time.0)
}

/// Returns when the pod becomes available, or `None` if it is not ready.
pub fn available_at(pod: &Pod, min_ready_seconds: i32) -> Option<Timestamp> {
    if min_ready_seconds == 0 {
        return is_ready(pod).then_some(Timestamp::MIN);
    }
    ready_since(pod).map(|since| time::after(since, i64::from(min_ready_seconds)))
}

/// A copy of the pod with a `DisruptionTarget` condition that says why a controller deletes the
/// pod.
pub fn disrupted(pod: &Pod, reason: &str, message: &str, now: Timestamp) -> Pod {
    with_disruption(pod, reason, message, pod.metadata.generation, now)
}

/// A copy of the pod with the `DisruptionTarget` condition that the Eviction API sets. That
/// condition has no `observedGeneration`.
pub fn evicted(pod: &Pod, now: Timestamp) -> Pod {
    with_disruption(
        pod,
        "EvictionByEvictionAPI",
        "Eviction API: evicting",
        None,
        now,
    )
}

fn with_disruption(
    pod: &Pod,
    reason: &str,
    message: &str,
    observed_generation: Option<i64>,
    now: Timestamp,
) -> Pod {
    let since = condition(pod, "DisruptionTarget")
        .filter(|existing| existing.status == "True")
        .and_then(|existing| existing.last_transition_time.clone());
    let target = PodCondition {
        type_: "DisruptionTarget".to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: since.or(Some(time::time(now))),
        observed_generation,
        ..PodCondition::default()
    };
    let mut pod = pod.clone();
    let status = pod.status.get_or_insert_default();
    let conditions = status.conditions.get_or_insert_default();
    match conditions
        .iter_mut()
        .find(|existing| existing.type_ == target.type_)
    {
        Some(existing) => *existing = target,
        None => conditions.push(target),
    }
    pod
}
