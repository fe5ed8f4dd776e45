//! Builds the pod conditions and Events that report a scheduling decision. The functions write
//! nothing themselves.
//!
//! Upstream: `schedule_one.go` (`handleSchedulingFailure`), `framework/preemption`
//! (`prepareCandidate`).

use caravel_api::time;
use caravel_controllers::EventRecord;
use caravel_controllers::engine::writes::action::reference;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};

use crate::cache::pod::{scheduler_of, uid_of};

/// Reasons of the condition `PodScheduled`.
pub const UNSCHEDULABLE: &str = "Unschedulable";
pub const ERROR: &str = "SchedulerError";

pub fn scheduled(pod: &Pod, node: &str) -> EventRecord {
    let name = |text: &Option<String>| text.clone().unwrap_or_default();
    let message = format!(
        "Successfully assigned {}/{} to {node}",
        name(&pod.metadata.namespace),
        name(&pod.metadata.name)
    );
    EventRecord::normal(reference(pod), scheduler_of(pod), "Scheduled", message)
}

pub fn failed(pod: &Pod, message: &str) -> EventRecord {
    EventRecord::warning(
        reference(pod),
        scheduler_of(pod),
        "FailedScheduling",
        message,
    )
}

pub fn awaits_devices(pod: &Pod, node: &str) -> EventRecord {
    let message = format!("waiting for binding conditions for device on node {node}");
    EventRecord::normal(
        reference(pod),
        scheduler_of(pod),
        "BindingConditionsPending",
        message,
    )
}

pub fn preempted(victim: &Pod, by: &Pod, node: &str) -> EventRecord {
    EventRecord::normal(
        reference(victim),
        scheduler_of(by),
        "Preempted",
        format!("Preempted by pod {} on node {node}", uid_of(by)),
    )
}

/// Returns the pod with the condition `PodScheduled=False` and its nominated node, or `None` if the
/// pod's status already has both.
pub fn unscheduled(
    pod: &Pod,
    reason: &str,
    message: &str,
    nominated: Option<&str>,
    now: Timestamp,
) -> Option<Pod> {
    let mut updated = pod.clone();
    set_condition(&mut updated, "PodScheduled", "False", reason, message, now);
    updated.status.get_or_insert_default().nominated_node_name = nominated.map(str::to_owned);
    (updated != *pod).then_some(updated)
}

/// Returns a preemption victim with the condition `DisruptionTarget`.
pub fn disrupted(pod: &Pod, by: &Pod, now: Timestamp) -> Pod {
    let mut updated = pod.clone();
    let message = &format!(
        "{}: preempting to accommodate a higher priority pod",
        scheduler_of(by)
    );
    set_condition(
        &mut updated,
        "DisruptionTarget",
        "True",
        "PreemptionByScheduler",
        message,
        now,
    );
    updated
}

fn set_condition(
    pod: &mut Pod,
    type_: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let generation = pod.metadata.generation;
    let conditions = pod
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    let index = conditions
        .iter()
        .position(|condition| condition.type_ == type_)
        .unwrap_or_else(|| {
            conditions.push(PodCondition {
                type_: type_.to_owned(),
                ..PodCondition::default()
            });
            conditions.len() - 1
        });
    let condition = &mut conditions[index];
    let same = condition.status == status
        && condition.reason.as_deref() == Some(reason)
        && condition.message.as_deref() == Some(message);
    if same {
        return;
    }
    if condition.status != status {
        condition.status = status.to_owned();
        condition.last_transition_time = Some(time::time(now));
    }
    condition.reason = Some(reason.to_owned());
    condition.message = Some(message.to_owned());
    condition.observed_generation = generation;
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_unchanged_condition_is_not_written_again() {
        let pod: Pod = serde_json::from_value(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "ns"}})).unwrap();
        let at = |second| Timestamp::from_second(second).unwrap();
        let updated = unscheduled(&pod, UNSCHEDULABLE, "why", None, at(1)).unwrap();
        assert_eq!(
            unscheduled(&updated, UNSCHEDULABLE, "why", None, at(2)),
            None
        );
        let again = unscheduled(&updated, UNSCHEDULABLE, "another reason", None, at(2)).unwrap();
        let condition = &again.status.as_ref().unwrap().conditions.as_ref().unwrap()[0];
        assert_eq!(
            condition.last_transition_time,
            Some(time::time(at(1))),
            "the status is still False, so the transition time stays"
        );
        assert_eq!(
            (condition.reason.as_deref(), condition.message.as_deref()),
            (Some("Unschedulable"), Some("another reason"))
        );
        assert_eq!(
            scheduled(&pod, "n").to_string(),
            "Normal Scheduled: Successfully assigned ns/p to n"
        );
    }
}
