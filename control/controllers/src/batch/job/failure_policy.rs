//! Evaluates a Job's `podFailurePolicy` for a failed pod.
//!
//! Follows `pkg/controller/job/pod_failure_policy.go`: the first rule that matches decides.

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::batch::v1::{
    PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule,
};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

/// The effect of a pod's failure on its Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The failure counts towards the backoff limits.
    Counts,
    Ignored,
    /// The pod's index fails without a retry.
    FailsIndex,
    /// The whole Job fails, with this message.
    FailsJob(String),
}

pub fn evaluate(policy: Option<&PodFailurePolicy>, pod: &Pod) -> Verdict {
    let rules = policy.iter().flat_map(|policy| policy.rules.iter());
    for (at, rule) in rules.enumerate() {
        let Some(why) = matches(rule, pod) else {
            continue;
        };
        return match rule.action.as_str() {
            "Ignore" => Verdict::Ignored,
            "FailIndex" => Verdict::FailsIndex,
            "FailJob" => Verdict::FailsJob(format!("{why} matching FailJob rule at index {at}")),
            _ => Verdict::Counts,
        };
    }
    Verdict::Counts
}

/// If the rule matches the pod, returns a message that says why.
fn matches(rule: &PodFailurePolicyRule, pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let namespace = pod.metadata.namespace();
    let name = pod.metadata.name();
    if let Some(codes) = &rule.on_exit_codes {
        let main = status.container_statuses.iter().flatten();
        let mut containers = main.chain(status.init_container_statuses.iter().flatten());
        let (container, code) = containers.find_map(|container| {
            let code = exit_code(container)?;
            matches_exit_code(codes, &container.name, code).then_some((&container.name, code))
        })?;
        return Some(format!(
            "Container {container} for pod {namespace}/{name} failed with exit code {code}"
        ));
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    let mut conditions = status.conditions.iter().flatten();
    let condition = conditions.find(|condition| {
        patterns.iter().any(|pattern| {
            pattern.type_ == condition.type_
                && pattern.status.as_deref().unwrap_or("True") == condition.status
        })
    })?;
    Some(format!(
        "Pod {namespace}/{name} has condition {}",
        condition.type_
    ))
}

/// The exit code of a container that has terminated with an error.
fn exit_code(container: &ContainerStatus) -> Option<i32> {
    let terminated = container.state.as_ref()?.terminated.as_ref()?;
    Some(terminated.exit_code).filter(|code| *code != 0)
}

fn matches_exit_code(
    codes: &PodFailurePolicyOnExitCodesRequirement,
    container: &str,
    code: i32,
) -> bool {
    let named = codes.container_name.as_deref();
    named.is_none_or(|name| name == container)
        && match codes.operator.as_str() {
            "In" => codes.values.contains(&code),
            "NotIn" => !codes.values.contains(&code),
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_rule_that_matches_decides() {
        let policy = serde_json::from_value(json!({"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
            {"action": "FailJob", "onExitCodes": {"containerName": "c", "operator": "In", "values": [42]}},
            {"action": "FailIndex", "onExitCodes": {"operator": "NotIn", "values": [1, 2]}},
        ]}))
        .unwrap();
        for (code, conditions, expected) in [
            (42, json!([{"type": "DisruptionTarget", "status": "True"}]), Verdict::Ignored),
            (42, json!([{"type": "DisruptionTarget", "status": "False"}]), Verdict::FailsJob("Container c for pod a/p failed with exit code 42 matching FailJob rule at index 1".to_owned())),
            (3, json!([]), Verdict::FailsIndex),
            (1, json!([]), Verdict::Counts),
            (0, json!([]), Verdict::Counts),
        ] {
            let pod: Pod = serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "a"}, "status": {"conditions": conditions,
                "containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": {"terminated": {"exitCode": code}}}]}}))
            .unwrap();
            assert_eq!(evaluate(Some(&policy), &pod), expected);
        }
    }
}
