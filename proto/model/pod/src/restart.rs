//! Whether a container that exited is restarted. Upstream: `ContainerShouldRestart` of `pkg/api/v1/pod`.

use k8s_openapi::api::core::v1::{Container, ContainerRestartRule, PodSpec};

/// A matching entry in the container's `restartPolicyRules` always restarts the container.
/// Otherwise the container's `restartPolicy` decides, or the pod's if the container has none.
pub fn should_restart(spec: &PodSpec, container: &Container, exit_code: i32) -> bool {
    if has_rule(container, exit_code) {
        return true;
    }
    let container_policy = container.restart_policy.as_deref();
    match container_policy.or(spec.restart_policy.as_deref()) {
        Some("Never") => false,
        Some("OnFailure") => exit_code != 0,
        _ => true,
    }
}

/// Whether one of the container's `restartPolicyRules` matches.
pub fn has_rule(container: &Container, exit_code: i32) -> bool {
    first_matching_rule(container, exit_code).is_some()
}

/// The action that restarts the whole pod in place.
const RESTART_ALL: &str = "RestartAllContainers";
/// The entry in `status.declaredFeatures` of a node that supports the action
/// `RestartAllContainers`.
pub const NODE_FEATURE: &str = "RestartAllContainersOnContainerExits";

/// Whether this exit restarts every container of the pod.
pub fn restarts_all(container: &Container, exit_code: i32) -> bool {
    first_matching_rule(container, exit_code).is_some_and(|matched| matched.action == RESTART_ALL)
}

/// Whether any container has a rule that restarts the whole pod.
pub fn may_restart_all(spec: &PodSpec) -> bool {
    let rules = crate::spec::containers(spec).flat_map(|container| &container.restart_policy_rules);
    rules.flatten().any(|rule| rule.action == RESTART_ALL)
}

fn first_matching_rule(container: &Container, exit_code: i32) -> Option<&ContainerRestartRule> {
    let mut rules = container.restart_policy_rules.iter().flatten();
    rules.find(|rule| {
        rule.exit_codes.as_ref().is_some_and(|codes| {
            codes.values.iter().flatten().any(|code| *code == exit_code) == (codes.operator == "In")
        })
    })
}
