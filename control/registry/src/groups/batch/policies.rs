//! Validates a Job's podFailurePolicy and successPolicy.
//!
//! Follows `validatePodFailurePolicy` and `validateSuccessPolicy` of `pkg/apis/batch/validation`.

use k8s_openapi::api::batch::v1::{
    JobSpec, PodFailurePolicy, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyRule,
    SuccessPolicy, SuccessPolicyRule,
};
use serde_json::json;

use super::indexes;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

const RULES_MAX: usize = 20;
const PATTERNS_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const INDEXES_BYTES_MAX: usize = 64 * 1024;

const ACTIONS: &[&str] = &["Count", "FailIndex", "FailJob", "Ignore"];
const OPERATORS: &[&str] = &["In", "NotIn"];
const STATUSES: &[&str] = &["False", "True", "Unknown"];

/// Requires one of the `supported` values. As in upstream, the error for a missing value also lists
/// the supported values.
fn one_of(errors: &mut ErrorList, at: &FieldPath, value: &str, supported: &[&str]) {
    if value.is_empty() {
        errors.required(at, format!("valid values: [{}]", quoted(supported)));
    } else if !supported.contains(&value) {
        errors.not_supported(at, value, supported);
    }
}

fn quoted(values: &[&str]) -> String {
    let quoted: Vec<String> = values.iter().map(|value| format!("{value:?}")).collect();
    quoted.join(" ")
}

/// Validates a `podFailurePolicy`.
pub fn failure(errors: &mut ErrorList, policy: &PodFailurePolicy, spec: &JobSpec, at: &FieldPath) {
    let at = at.child("rules");
    if policy.rules.len() > RULES_MAX {
        errors.too_many(&at, policy.rules.len(), RULES_MAX);
    }
    for (index, rule) in policy.rules.iter().enumerate() {
        failure_rule(errors, rule, spec, &at.index(index));
    }
}

fn failure_rule(
    errors: &mut ErrorList,
    rule: &PodFailurePolicyRule,
    spec: &JobSpec,
    at: &FieldPath,
) {
    let action_at = at.child("action");
    if rule.action == "FailIndex" && spec.backoff_limit_per_index.is_none() {
        let why = "requires the backoffLimitPerIndex to be set";
        errors.invalid(&action_at, rule.action.as_str(), why);
    }
    one_of(errors, &action_at, &rule.action, ACTIONS);
    if let Some(codes) = &rule.on_exit_codes {
        exit_codes(errors, codes, spec, &at.child("onExitCodes"));
    }
    let patterns = rule.on_pod_conditions.as_deref().unwrap_or_default();
    let patterns_at = at.child("onPodConditions");
    if patterns.len() > PATTERNS_MAX {
        errors.too_many(&patterns_at, patterns.len(), PATTERNS_MAX);
    }
    for (index, pattern) in patterns.iter().enumerate() {
        let at = patterns_at.index(index);
        let kind = pattern.type_.as_str();
        errors.report_problems(&at.child("type"), kind, names::qualified_name(kind));
        let status = pattern.status.as_deref().unwrap_or_default();
        one_of(errors, &at.child("status"), status, STATUSES);
    }
    let has_exit_codes = rule.on_exit_codes.is_some();
    let has_patterns = !patterns.is_empty();
    match (has_exit_codes, has_patterns) {
        (true, true) => errors.invalid_without_value(
            at,
            "specifying both OnExitCodes and OnPodConditions is not supported",
        ),
        (false, false) => errors.invalid_without_value(
            at,
            "specifying one of OnExitCodes and OnPodConditions is required",
        ),
        _ => {}
    }
}

fn exit_codes(
    errors: &mut ErrorList,
    codes: &PodFailurePolicyOnExitCodesRequirement,
    spec: &JobSpec,
    at: &FieldPath,
) {
    one_of(errors, &at.child("operator"), &codes.operator, OPERATORS);
    if let Some(name) = &codes.container_name {
        let pod = spec.template.spec.as_ref();
        let mut containers = pod.into_iter().flat_map(|pod| {
            let init = pod.init_containers.iter().flatten();
            pod.containers.iter().chain(init)
        });
        if !containers.any(|container| container.name == *name) {
            let why = "must be one of the container or initContainer names in the pod template";
            errors.invalid(&at.child("containerName"), name.as_str(), why);
        }
    }
    let (values, at) = (&codes.values, at.child("values"));
    if values.is_empty() {
        errors.invalid(&at, json!(values), "at least one value is required");
    } else if values.len() > EXIT_CODES_MAX {
        errors.too_many(&at, values.len(), EXIT_CODES_MAX);
    }
    for (index, value) in values.iter().enumerate() {
        let at = at.index(index);
        if codes.operator == "In" && *value == 0 {
            errors.invalid(&at, *value, "must not be 0 for the In operator");
        }
        if values[..index].contains(value) {
            errors.duplicate(&at, *value);
        }
    }
    if !values.is_sorted() {
        errors.invalid(&at, json!(values), "must be ordered");
    }
}

/// Validates a `successPolicy`.
pub fn success(errors: &mut ErrorList, policy: &SuccessPolicy, spec: &JobSpec, at: &FieldPath) {
    let at = at.child("rules");
    if policy.rules.is_empty() {
        let why = "at least one rules must be specified when the successPolicy is specified";
        errors.required(&at, why);
    } else if policy.rules.len() > RULES_MAX {
        errors.too_many(&at, policy.rules.len(), RULES_MAX);
    }
    for (index, rule) in policy.rules.iter().enumerate() {
        success_rule(
            errors,
            rule,
            spec.completions.unwrap_or(0),
            &at.index(index),
        );
    }
}

fn success_rule(
    errors: &mut ErrorList,
    rule: &SuccessPolicyRule,
    completions: i32,
    at: &FieldPath,
) {
    if rule.succeeded_count.is_none() && rule.succeeded_indexes.is_none() {
        let why = "at least one of succeededCount or succeededIndexes must be specified";
        errors.required(at, why);
    }
    let mut index_count = None;
    if let Some(text) = &rule.succeeded_indexes {
        let at = at.child("succeededIndexes");
        if text.len() > INDEXES_BYTES_MAX {
            errors.too_long(&at, INDEXES_BYTES_MAX);
        }
        match indexes::parse(text, completions) {
            Ok(intervals) => index_count = Some(indexes::count(&intervals)),
            Err(why) => errors.invalid(
                &at,
                text.as_str(),
                format!("error parsing succeededIndexes: {why}"),
            ),
        }
    }
    let Some(count) = rule.succeeded_count else {
        return;
    };
    let at = at.child("succeededCount");
    errors.not_negative(&at, i64::from(count));
    if count > completions {
        errors.invalid(
            &at,
            count,
            format!(
                "must be less than or equal to {completions} (the number of specified completions)"
            ),
        );
    }
    if let Some(index_count) = index_count.filter(|index_count| count > *index_count) {
        errors.invalid(
            &at,
            count,
            format!("must be less than or equal to {index_count} (the number of indexes in the specified succeededIndexes field)"),
        );
    }
}
