//! Whether a container that exited is restarted. Upstream: `ContainerShouldRestart` of `pkg/api/v1/pod`.

use k8s_openapi::api::core::v1::{Container, PodSpec};

/// The container's restart rules come first, then its own policy, then the pod's.
pub fn should_restart(spec: &PodSpec, container: &Container, exit_code: i32) -> bool {
    if has_rule(container, exit_code) {
        return true;
    }
    let own = container.restart_policy.as_deref();
    match own.or(spec.restart_policy.as_deref()) {
        Some("Never") => false,
        Some("OnFailure") => exit_code != 0,
        _ => true,
    }
}

/// Whether one of the container's `restartPolicyRules` matches.
pub fn has_rule(container: &Container, exit_code: i32) -> bool {
    let rules = container.restart_policy_rules.iter().flatten();
    let mut codes = rules.filter_map(|rule| rule.exit_codes.as_ref());
    codes.any(|codes| {
        codes.values.iter().flatten().any(|it| *it == exit_code) == (codes.operator == "In")
    })
}
