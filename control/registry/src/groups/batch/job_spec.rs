//! Applies defaults to a `JobSpec` and validates it, in a Job or in a CronJob's template.
//!
//! Follows `validateJobSpec` of `pkg/apis/batch/validation` and `pkg/api/job/warnings.go`.

use k8s_openapi::api::batch::v1::JobSpec;

use super::policies;
use crate::groups::core::pod;
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty};
use crate::validation::names;

/// The maximum `parallelism` and `maxFailedIndexes` of an Indexed Job.
const INDEXED_MAX: i32 = 100_000;
/// The maximum `parallelism` and `maxFailedIndexes` if `completions` exceeds [`INDEXED_MAX`] and
/// `backoffLimitPerIndex` is set.
const LARGE_INDEXED_MAX: i32 = 10_000;
const MANAGED_BY_MAX: usize = 63;
/// The characters that a URL path may contain besides letters and digits (RFC 3986).
const PATH_PUNCTUATION: &str = "/-._~%!$&'()*+,;=:";
const PATH_AS_REGEX: &str = "/\\-._~%!$&'()*+,;=:";

pub fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

pub fn normalise(spec: &mut JobSpec) {
    pod::normalise::template(&mut spec.template);
}

/// Applies the defaults that both a Job and a CronJob's template get. The defaults that only a Job
/// gets, such as `backoffLimit`, are applied by the Job's `Strategy`.
pub fn apply_defaults(spec: &mut JobSpec) {
    let rules = spec
        .pod_failure_policy
        .iter_mut()
        .flat_map(|policy| &mut policy.rules);
    for pattern in rules.flat_map(|rule| rule.on_pod_conditions.iter_mut().flatten()) {
        default_if_empty(&mut pattern.status, "True");
    }
    pod::defaults::template(&mut spec.template);
}

/// Validates everything except the selector. `at` is the spec's field path, for the errors.
pub fn validate(errors: &mut ErrorList, spec: &JobSpec, at: &FieldPath) {
    for (name, value) in [
        ("parallelism", spec.parallelism.map(i64::from)),
        ("completions", spec.completions.map(i64::from)),
        ("activeDeadlineSeconds", spec.active_deadline_seconds),
        ("backoffLimit", spec.backoff_limit.map(i64::from)),
        (
            "ttlSecondsAfterFinished",
            spec.ttl_seconds_after_finished.map(i64::from),
        ),
        (
            "backoffLimitPerIndex",
            spec.backoff_limit_per_index.map(i64::from),
        ),
        ("maxFailedIndexes", spec.max_failed_indexes.map(i64::from)),
    ] {
        errors.not_negative(&at.child(name), value.unwrap_or(0));
    }
    if spec.max_failed_indexes.is_some() && spec.backoff_limit_per_index.is_none() {
        errors.required(
            &at.child("backoffLimitPerIndex"),
            "when maxFailedIndexes is specified",
        );
    }
    if let Some(manager) = &spec.managed_by {
        managed_by(errors, manager, &at.child("managedBy"));
    }
    match spec.completion_mode.as_deref() {
        Some("Indexed") => indexed(errors, spec, at),
        None | Some("NonIndexed") => not_indexed(errors, spec, at),
        Some(other) => errors.not_supported(
            &at.child("completionMode"),
            other,
            &["NonIndexed", "Indexed"],
        ),
    }
    if let Some(policy) = &spec.pod_failure_policy {
        policies::failure(errors, policy, spec, &at.child("podFailurePolicy"));
    }
    if let Some(policy) = &spec.pod_replacement_policy {
        let supported: &[&str] = if spec.pod_failure_policy.is_some() {
            &["Failed"]
        } else {
            &["Failed", "TerminatingOrFailed"]
        };
        if !supported.contains(&policy.as_str()) {
            errors.not_supported(
                &at.child("podReplacementPolicy"),
                policy.as_str(),
                supported,
            );
        }
    }
    pod::spec::validate_template(errors, &spec.template, &at.child("template"));
    restart_policy(errors, spec, at);
}

fn managed_by(errors: &mut ErrorList, manager: &str, at: &FieldPath) {
    match manager.split_once('/') {
        Some((domain, path)) if !domain.is_empty() && !path.is_empty() => {
            errors.report_problems(at, domain, names::dns_subdomain(domain));
            let is_path_character =
                |c: char| c.is_ascii_alphanumeric() || PATH_PUNCTUATION.contains(c);
            if !path.chars().all(is_path_character) {
                let why = format!(
                    "Invalid path (regex used for validation is '[A-Za-z0-9{PATH_AS_REGEX}]+')"
                );
                errors.invalid(at, path, why);
            }
        }
        _ => errors.invalid(
            at,
            manager,
            "must be a domain-prefixed path (such as \"acme.io/foo\")",
        ),
    }
    if manager.len() > MANAGED_BY_MAX {
        errors.too_long(at, MANAGED_BY_MAX);
    }
}

fn indexed(errors: &mut ErrorList, spec: &JobSpec, at: &FieldPath) {
    let (parallelism_at, max_failed_at) = (at.child("parallelism"), at.child("maxFailedIndexes"));
    let parallelism = spec.parallelism.unwrap_or(1);
    let max_failed = spec.max_failed_indexes;
    let mut at_most = |at: &FieldPath, value: i32, max: i32, when: &str| {
        if value > max {
            errors.invalid(
                at,
                value,
                format!("must be less than or equal to {max}{when}"),
            );
        }
    };
    at_most(
        &parallelism_at,
        parallelism,
        INDEXED_MAX,
        " when completion mode is Indexed",
    );
    at_most(&max_failed_at, max_failed.unwrap_or(0), INDEXED_MAX, "");
    if spec.completions.unwrap_or(0) > INDEXED_MAX && spec.backoff_limit_per_index.is_some() {
        let when = format!(
            " when completions are above {INDEXED_MAX} and used with backoff limit per index"
        );
        at_most(&parallelism_at, parallelism, LARGE_INDEXED_MAX, &when);
        at_most(
            &max_failed_at,
            max_failed.unwrap_or(0),
            LARGE_INDEXED_MAX,
            &when,
        );
        if max_failed.is_none() {
            let why = format!("must be specified when completions is above {INDEXED_MAX}");
            errors.required(&max_failed_at, why);
        }
    }
    match (spec.completions, max_failed) {
        (None, _) => errors.required(&at.child("completions"), "when completion mode is Indexed"),
        (Some(completions), Some(max_failed)) if max_failed > completions => errors.invalid(
            &max_failed_at,
            max_failed,
            "must be less than or equal to completions",
        ),
        _ => {}
    }
    if let Some(policy) = &spec.success_policy
        && spec.completions.is_some()
    {
        policies::success(errors, policy, spec, &at.child("successPolicy"));
    }
}

fn not_indexed(errors: &mut ErrorList, spec: &JobSpec, at: &FieldPath) {
    const WHY: &str = "requires indexed completion mode";
    for (name, value) in [
        ("backoffLimitPerIndex", spec.backoff_limit_per_index),
        ("maxFailedIndexes", spec.max_failed_indexes),
    ] {
        if let Some(value) = value {
            errors.invalid(&at.child(name), value, WHY);
        }
    }
    if let Some(policy) = &spec.success_policy {
        errors.invalid(&at.child("successPolicy"), serde_json::json!(policy), WHY);
    }
}

fn restart_policy(errors: &mut ErrorList, spec: &JobSpec, at: &FieldPath) {
    let pod = spec.template.spec.as_ref();
    let policy = pod.and_then(|pod| pod.restart_policy.as_deref());
    let at = at.child("template");
    let at = at.child("spec");
    let at = at.child("restartPolicy");
    match policy.unwrap_or_default() {
        // `Always` is the pod default, so it is reported as a missing value.
        "" | "Always" => errors.required(&at, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if spec.pod_failure_policy.is_some() => errors.invalid(
            &at,
            "OnFailure",
            "only \"Never\" is supported when podFailurePolicy is specified",
        ),
        "OnFailure" | "Never" => {}
        other => errors.not_supported(&at, other, &["OnFailure", "Never"]),
    }
}

pub fn warnings(spec: &JobSpec, at: &FieldPath) -> Vec<String> {
    let mut warnings = Vec::new();
    if is_indexed(spec)
        && spec.completions.unwrap_or(0) > INDEXED_MAX
        && spec.parallelism.unwrap_or(0) > LARGE_INDEXED_MAX
    {
        warnings.push(format!(
            "{}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail",
            at.path()
        ));
    }
    if let Some(pod) = &spec.template.spec {
        warnings.extend(pod::warnings::of_spec(
            pod,
            &at.child("template").child("spec"),
        ));
    }
    warnings
}

/// Warns if the name is not a DNS label, since pod names and hostnames are derived from it.
pub fn name_warning(name: &str) -> Option<String> {
    let faults = names::dns_label(name);
    (!faults.is_empty()).then(|| {
        format!(
            "metadata.name: this is used in Pod names and hostnames, which can result in surprising behavior; a DNS label is recommended: [{}]",
            faults.join(" ")
        )
    })
}
