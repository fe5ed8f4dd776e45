//! Validation of Roles and ClusterRoles. The check for privilege escalation is not here, but in the
//! API server.
//!
//! Follows `pkg/apis/rbac/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule, Role};
use serde_json::json;

use crate::meta::NameRule;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::labels;

impl Strategy for Role {
    const NAME: NameRule = NameRule::PathSegment;
    const ALLOW_CREATE_ON_UPDATE: bool = true;

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let namespaced = true;
        validate_rules(&mut errors, self.rules.as_deref(), namespaced);
        errors.into_errors()
    }
}

impl Strategy for ClusterRole {
    const NAME: NameRule = NameRule::PathSegment;
    const ALLOW_CREATE_ON_UPDATE: bool = true;

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let namespaced = false;
        validate_rules(&mut errors, self.rules.as_deref(), namespaced);
        if let Some(aggregation) = &self.aggregation_rule {
            let at = FieldPath::Root.child("aggregationRule");
            let at = at.child("clusterRoleSelectors");
            let selectors = aggregation
                .cluster_role_selectors
                .as_deref()
                .unwrap_or_default();
            if selectors.is_empty() {
                errors.required(
                    &at,
                    "at least one clusterRoleSelector required if aggregationRule is non-nil",
                );
            }
            for (index, selector) in selectors.iter().enumerate() {
                labels::validate_selector(&mut errors, selector, &at.index(index));
            }
        }
        errors.into_errors()
    }
}

fn validate_rules(errors: &mut ErrorList, rules: Option<&[PolicyRule]>, namespaced: bool) {
    let at = FieldPath::Root.child("rules");
    for (index, rule) in rules.unwrap_or_default().iter().enumerate() {
        validate_rule(errors, rule, namespaced, &at.index(index));
    }
}

fn validate_rule(errors: &mut ErrorList, rule: &PolicyRule, namespaced: bool, at: &FieldPath) {
    let empty = |list: &Option<Vec<String>>| list.as_ref().is_none_or(Vec::is_empty);
    if rule.verbs.is_empty() {
        errors.required(&at.child("verbs"), "verbs must contain at least one value");
    }
    if !empty(&rule.non_resource_urls) {
        let urls_at = at.child("nonResourceURLs");
        if namespaced {
            errors.invalid(
                &urls_at,
                json!(rule.non_resource_urls),
                "namespaced rules cannot apply to non-resource URLs",
            );
        }
        if !(empty(&rule.api_groups) && empty(&rule.resources) && empty(&rule.resource_names)) {
            errors.invalid(
                &urls_at,
                json!(rule.non_resource_urls),
                "rules cannot apply to both regular resources and non-resource URLs",
            );
        }
        return;
    }
    if empty(&rule.api_groups) {
        errors.required(
            &at.child("apiGroups"),
            "resource rules must supply at least one api group",
        );
    }
    if empty(&rule.resources) {
        errors.required(
            &at.child("resources"),
            "resource rules must supply at least one resource",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_validated() {
        // Each case has a rule, and a part of the expected message. `[]` means no error.
        for (rule, want) in [
            (
                json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}),
                "[]",
            ),
            (
                json!({"verbs": [], "apiGroups": [""], "resources": ["pods"]}),
                "rules[0].verbs: Required value: verbs must contain at least one value",
            ),
            (
                json!({"verbs": ["get"], "resources": ["pods"]}),
                "rules[0].apiGroups: Required value: resource rules must supply at least one api group",
            ),
            (
                json!({"verbs": ["get"], "apiGroups": [""]}),
                "rules[0].resources: Required value: resource rules must supply at least one resource",
            ),
            (
                json!({"verbs": ["get"], "nonResourceURLs": ["/healthz"]}),
                "namespaced rules cannot apply to non-resource URLs",
            ),
        ] {
            let role: Role = serde_json::from_value(json!({"rules": [rule.clone()]})).unwrap();
            let message = role.validate().message();
            assert!(message.contains(want), "{rule}: {message}");
        }
        let cluster: ClusterRole = serde_json::from_value(json!({"aggregationRule": {}})).unwrap();
        assert!(
            cluster
                .validate()
                .message()
                .contains("at least one clusterRoleSelector required")
        );
    }
}
