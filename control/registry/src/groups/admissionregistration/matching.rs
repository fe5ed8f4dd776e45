//! Applies defaults to and validates the fields by which admission webhooks and policies select
//! requests: rules, selectors and match conditions.

use std::collections::BTreeSet;

use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MatchResources, NamedRuleWithOperations,
};

use super::expression::{Environment, Purpose};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty};
use crate::{validation::labels, validation::names};

pub(super) const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
/// The operations that a mutating policy may match. `DELETE` is absent, because a deletion has no
/// object to mutate.
pub(super) const MUTATING_OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "UPDATE"];
const MAX_CONDITIONS: usize = 64;

pub(super) fn apply_defaults(resources: &mut MatchResources) {
    default_if_empty(&mut resources.match_policy, "Equivalent");
    resources.namespace_selector.get_or_insert_default();
    resources.object_selector.get_or_insert_default();
    let lists = [
        &mut resources.resource_rules,
        &mut resources.exclude_resource_rules,
    ];
    for rule in lists.into_iter().flatten().flatten() {
        default_if_empty(&mut rule.scope, "*");
    }
}

/// Validates the rules and selectors. `rules_field` is the name that the list of rules has in error
/// paths, which differs between webhooks and policies. `operations` are the operations that a rule
/// may name.
pub(super) fn validate(
    errors: &mut ErrorList,
    resources: &MatchResources,
    rules_field: &str,
    operations: &[&str],
    at: &FieldPath,
) {
    errors.one_of(
        &at.child("matchPolicy"),
        resources.match_policy.as_deref(),
        &["Equivalent", "Exact"],
    );
    for (field, selector) in [
        ("namespaceSelector", &resources.namespace_selector),
        ("objectSelector", &resources.object_selector),
    ] {
        if let Some(selector) = selector {
            labels::validate_selector(errors, selector, &at.child(field));
        }
    }
    for (field, list, operations) in [
        (rules_field, &resources.resource_rules, operations),
        (
            "excludeResourceRules",
            &resources.exclude_resource_rules,
            OPERATIONS,
        ),
    ] {
        for (index, rule) in list.iter().flatten().enumerate() {
            validate_rule(errors, rule, operations, &at.child(field).index(index));
        }
    }
}

fn validate_rule(
    errors: &mut ErrorList,
    rule: &NamedRuleWithOperations,
    operations: &[&str],
    at: &FieldPath,
) {
    for (field, values, description) in [
        ("operations", &rule.operations, "operations"),
        ("apiGroups", &rule.api_groups, "API groups"),
        ("apiVersions", &rule.api_versions, "API versions"),
    ] {
        let (values, at) = (values.as_deref().unwrap_or_default(), at.child(field));
        if values.is_empty() {
            errors.required(&at, "");
        } else if values.len() > 1 && values.iter().any(|value| value == "*") {
            errors.invalid(
                &at,
                values,
                format!("if '*' is present, must not specify other {description}"),
            );
        }
        for (index, value) in values.iter().enumerate() {
            match field {
                "operations" => errors.one_of(&at.index(index), Some(value), operations),
                "apiVersions" if value.is_empty() => errors.required(&at.index(index), ""),
                _ => {}
            }
        }
    }
    validate_resources(
        errors,
        rule.resources.as_deref().unwrap_or_default(),
        &at.child("resources"),
    );
    errors.one_of(
        &at.child("scope"),
        rule.scope.as_deref(),
        &["*", "Cluster", "Namespaced"],
    );
    let (mut seen, at) = (BTreeSet::new(), at.child("resourceNames"));
    for (index, name) in rule.resource_names.iter().flatten().enumerate() {
        errors.report_problems(&at.index(index), name, names::path_segment(name));
        if !seen.insert(name) {
            errors.duplicate(&at.index(index), name.as_str());
        }
    }
}

/// Validates the `resources` of a rule. An entry may not come after a wildcard that covers it, such
/// as `pods/exec` after `pods/*`.
fn validate_resources(errors: &mut ErrorList, resources: &[String], at: &FieldPath) {
    if resources.is_empty() {
        errors.required(at, "");
    }
    let mut earlier = BTreeSet::new();
    for (index, entry) in resources.iter().enumerate() {
        if entry.is_empty() {
            errors.required(&at.index(index), "");
        }
        let wildcards = entry
            .split_once('/')
            .map(|(resource, sub)| [format!("{resource}/*"), format!("*/{sub}")]);
        for wildcard in wildcards.into_iter().flatten() {
            if earlier.contains(wildcard.as_str()) {
                let why = format!("if '{wildcard}' is present, must not specify {entry}");
                errors.invalid(&at.index(index), entry.as_str(), why);
            }
        }
        earlier.insert(entry.as_str());
    }
    if resources.len() > 1 && earlier.contains("*/*") {
        errors.invalid(
            at,
            resources,
            "if '*/*' is present, must not specify other resources",
        );
    }
    // Kubernetes checks only the last entry without a subresource, so it accepts `[pods, "*"]`.
    let last_plain = resources.iter().rfind(|entry| !entry.contains('/'));
    if earlier.contains("*") && last_plain.is_some_and(|entry| entry != "*") {
        errors.invalid(
            at,
            resources,
            "if '*' is present, must not specify other resources without subresources",
        );
    }
}

/// Validates `matchConditions`. `has_params` says whether their CEL expressions may use `params`.
pub(super) fn conditions(
    errors: &mut ErrorList,
    conditions: Option<&[MatchCondition]>,
    has_params: bool,
    at: &FieldPath,
) {
    let (conditions, at) = (conditions.unwrap_or_default(), at.child("matchConditions"));
    if conditions.len() > MAX_CONDITIONS {
        return errors.too_many(&at, conditions.len(), MAX_CONDITIONS);
    }
    let (mut environment, mut seen) = (Environment::new(has_params), BTreeSet::new());
    for (index, condition) in conditions.iter().enumerate() {
        let (at, name) = (at.index(index), condition.name.as_str());
        environment.validate(
            errors,
            &condition.expression,
            Purpose::Condition,
            &at.child("expression"),
        );
        let at = at.child("name");
        if name.is_empty() {
            errors.required(&at, "");
        } else if seen.insert(name) {
            errors.report_problems(&at, name, names::qualified_name(name));
        } else {
            errors.duplicate(&at, name);
        }
    }
}
