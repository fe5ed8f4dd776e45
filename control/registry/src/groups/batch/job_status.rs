//! Validates updates of a Job's status, which an external controller may write (`spec.managedBy`).
//!
//! Most rules are checked only if their fields changed, so an existing violation does not block
//! other updates. Follows `validateJobStatus` and `ValidateJobStatusUpdate` of
//! `pkg/apis/batch/validation`.

use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use serde_json::json;

use super::{indexes, job_spec};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty, omit_empty};

/// Whether the condition of this type is `True`.
pub fn is_true(status: &JobStatus, kind: &str) -> bool {
    has_condition(status, kind, "True")
}

fn has_condition(status: &JobStatus, kind: &str, value: &str) -> bool {
    let mut conditions = status.conditions.iter().flatten();
    conditions.any(|condition| condition.type_ == kind && condition.status == value)
}

fn is_finished(status: &JobStatus) -> bool {
    is_true(status, "Complete") || is_true(status, "Failed")
}

/// Clears the fields that have their zero value, as Go's `omitempty` does.
pub fn normalise(status: &mut JobStatus) {
    for count in [
        &mut status.active,
        &mut status.succeeded,
        &mut status.failed,
    ] {
        omit_empty(count);
    }
    omit_empty(&mut status.completed_indexes);
}

pub fn validate(errors: &mut ErrorList, new: &Job, old: &Job) {
    let (before, after) = (
        old.status.clone().unwrap_or_default(),
        new.status.clone().unwrap_or_default(),
    );
    let spec = new.spec.clone().unwrap_or_default();
    let at = FieldPath::Root.child("status");
    validate_counts(errors, &after, &at);
    validate_conditions(errors, &before, &after, &spec, &at);
    validate_times(errors, &before, &after, &spec, &at);
    validate_remaining_pods(errors, &before, &after, &at);
    validate_index_sets(errors, &before, &after, &spec, &at);
    // An elastic Indexed Job can be scaled down, which removes succeeded indexes from its count.
    let elastic = job_spec::is_indexed(&spec) && spec.completions == spec.parallelism;
    for (name, before, after) in [
        ("failed", before.failed, after.failed),
        ("succeeded", before.succeeded, after.succeeded),
    ] {
        let may_decrease = name == "succeeded" && elastic;
        if after < before && !may_decrease {
            let why = format!("cannot decrease the {name} counter");
            errors.invalid(&at.child(name), after.unwrap_or(0), why);
        }
    }
}

fn validate_counts(errors: &mut ErrorList, status: &JobStatus, at: &FieldPath) {
    for (name, count) in [
        ("active", status.active),
        ("succeeded", status.succeeded),
        ("failed", status.failed),
        ("ready", status.ready),
        ("terminating", status.terminating),
    ] {
        errors.not_negative(&at.child(name), i64::from(count.unwrap_or(0)));
    }
    let Some(uncounted) = &status.uncounted_terminated_pods else {
        return;
    };
    let at = at.child("uncountedTerminatedPods");
    let mut seen = std::collections::BTreeSet::new();
    for (name, uids) in [
        ("succeeded", &uncounted.succeeded),
        ("failed", &uncounted.failed),
    ] {
        for (index, uid) in uids.iter().flatten().enumerate() {
            let list = at.child(name);
            let at = list.index(index);
            if uid.is_empty() {
                errors.invalid(&at, "", "must not be empty");
            } else if !seen.insert(uid) {
                errors.duplicate(&at, uid.as_str());
            }
        }
    }
}

/// Checks the conditions that record a Job's outcome. A Job takes one of two paths, and may neither
/// mix them nor go back: `SuccessCriteriaMet` and then `Complete`, or `FailureTarget` and then
/// `Failed`.
fn validate_conditions(
    errors: &mut ErrorList,
    before: &JobStatus,
    after: &JobStatus,
    spec: &JobSpec,
    at: &FieldPath,
) {
    let at = at.child("conditions");
    let is = |kind: &str| is_true(after, kind);
    let was = |kind: &str| is_true(before, kind);
    let changed = |kind: &str| is(kind) != was(kind);
    let either_changed = |one: &str, other: &str| changed(one) || changed(other);
    let failed_indexes_changed = before.failed_indexes != after.failed_indexes;
    // Each row has whether a rule is broken, and that rule's message.
    for (broken, why) in [
        (
            either_changed("Complete", "Failed") && is("Complete") && is("Failed"),
            "cannot set Complete=True and Failed=true conditions",
        ),
        (
            either_changed("Complete", "FailureTarget") && is("Complete") && is("FailureTarget"),
            "cannot set Complete=True and FailureTarget=true conditions",
        ),
        (
            (changed("Failed") || failed_indexes_changed) && is("Failed") && !is("FailureTarget"),
            "cannot set Failed=True condition without the FailureTarget=true condition",
        ),
        (
            either_changed("Complete", "SuccessCriteriaMet")
                && is("Complete")
                && !is("SuccessCriteriaMet"),
            "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
        ),
        (
            is("SuccessCriteriaMet") && is("Failed"),
            "cannot set SuccessCriteriaMet=True and Failed=true conditions",
        ),
        (
            is("SuccessCriteriaMet") && is("FailureTarget"),
            "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
        ),
        (
            spec.success_policy.is_some() && is("Complete") && !is("SuccessCriteriaMet"),
            "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True",
        ),
        (
            was("Complete") && !was("SuccessCriteriaMet") && is("SuccessCriteriaMet"),
            "cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions",
        ),
    ] {
        if broken {
            errors.invalid_without_value(&at, why);
        }
    }
    for kind in ["Failed", "Complete", "FailureTarget"] {
        if was(kind) && !is(kind) {
            errors.invalid_without_value(
                &at,
                format!("cannot disable the terminal {kind}=True condition"),
            );
        }
    }
    if was("SuccessCriteriaMet") && !is("SuccessCriteriaMet") {
        errors.invalid_without_value(&at, "cannot disable the SuccessCriteriaMet=True condition");
    }
}

fn validate_times(
    errors: &mut ErrorList,
    before: &JobStatus,
    after: &JobStatus,
    spec: &JobSpec,
    at: &FieldPath,
) {
    let (start_at, end_at) = (at.child("startTime"), at.child("completionTime"));
    let start_time_changed = before.start_time != after.start_time;
    let completion_time_changed = before.completion_time != after.completion_time;
    let complete = is_true(after, "Complete");
    let complete_changed = complete != is_true(before, "Complete");
    // `completionTime` must be set exactly if the Job is complete.
    if complete_changed || completion_time_changed {
        match (&after.completion_time, complete) {
            (Some(time), false) => errors.invalid(
                &end_at,
                json!(time),
                "cannot set completionTime when there is no Complete=True condition",
            ),
            (None, true) => {
                errors.required(&end_at, "completionTime is required for Complete jobs");
            }
            _ => {}
        }
    }
    if (start_time_changed || completion_time_changed)
        && let (Some(start), Some(end)) = (&after.start_time, &after.completion_time)
        && end.0 < start.0
    {
        errors.invalid(
            &end_at,
            json!(end),
            "completionTime cannot be set before startTime",
        );
    }
    if before.completion_time.is_some() && after.completion_time.is_some() {
        errors.immutable(&end_at, &after.completion_time, &before.completion_time);
    }
    let resumes = is_true(before, "Suspended") && has_condition(after, "Suspended", "False");
    let may_reset_start_time = resumes || spec.suspend == Some(true);
    if before.start_time.is_some() && start_time_changed && !may_reset_start_time {
        errors.invalid(
            &start_at,
            json!(after.start_time),
            "field is immutable for unsuspended job once set",
        );
    }
    // A suspended Job that needs no completions can finish without having started.
    let never_started = spec.suspend == Some(true) && spec.completions == Some(0);
    let lacks_start_time = is_finished(after) && after.start_time.is_none() && !never_started;
    if lacks_start_time && (!is_finished(before) || start_time_changed) {
        errors.required(&start_at, "startTime is required for finished job");
    }
}

/// Checks that `ready` does not exceed `active`, and that a finished Job has no active, terminating
/// or uncounted pods.
fn validate_remaining_pods(
    errors: &mut ErrorList,
    before: &JobStatus,
    after: &JobStatus,
    at: &FieldPath,
) {
    let finished_changed = is_finished(before) != is_finished(after);
    let (active, ready) = (after.active.unwrap_or(0), after.ready.unwrap_or(0));
    if ready > active && (before.ready != after.ready || before.active != after.active) {
        let why = "cannot set more ready pods than active";
        errors.invalid(&at.child("ready"), ready, why);
    }
    if !is_finished(after) {
        return;
    }
    if active > 0 && (finished_changed || before.active != after.active) {
        let why = "active>0 is invalid for finished job";
        errors.invalid(&at.child("active"), active, why);
    }
    let terminating = after.terminating.unwrap_or(0);
    if terminating > 0 && (finished_changed || before.terminating != after.terminating) {
        let why = "terminating>0 is invalid for finished job";
        errors.invalid(&at.child("terminating"), terminating, why);
    }
    let uncounted = &after.uncounted_terminated_pods;
    let has_uncounted = uncounted.as_ref().is_some_and(|pods| {
        let mut uids = pods.succeeded.iter().chain(&pods.failed).flatten();
        uids.next().is_some()
    });
    if has_uncounted && (finished_changed || before.uncounted_terminated_pods != *uncounted) {
        errors.invalid(
            &at.child("uncountedTerminatedPods"),
            json!(uncounted),
            "uncountedTerminatedPods needs to be empty for finished job",
        );
    }
}

/// Checks that `completedIndexes` and `failedIndexes`, which are sets such as `0,3-5`, are allowed
/// for this Job, are well-formed, and do not overlap.
fn validate_index_sets(
    errors: &mut ErrorList,
    before: &JobStatus,
    after: &JobStatus,
    spec: &JobSpec,
    at: &FieldPath,
) {
    let completed_changed = before.completed_indexes != after.completed_indexes;
    let failed_changed = before.failed_indexes != after.failed_indexes;
    let (completed_at, failed_at) = (at.child("completedIndexes"), at.child("failedIndexes"));
    let completed = non_empty(&after.completed_indexes).unwrap_or_default();
    let failed = after.failed_indexes.as_deref();
    if completed_changed && !completed.is_empty() && !job_spec::is_indexed(spec) {
        let why = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errors.invalid(&completed_at, completed, why);
    }
    if failed_changed
        && spec.backoff_limit_per_index.is_none()
        && let Some(failed) = failed
    {
        let why = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
        errors.invalid(&failed_at, failed, why);
    }
    let Some(completions) = spec.completions else {
        return;
    };
    let mut sets = Vec::new();
    for (at, name, text, changed) in [
        (
            &completed_at,
            "completedIndexes",
            completed,
            completed_changed,
        ),
        (
            &failed_at,
            "failedIndexes",
            failed.unwrap_or_default(),
            failed_changed,
        ),
    ] {
        match indexes::parse(text, completions) {
            Ok(set) => sets.push(set),
            Err(why) if changed => errors.invalid(at, text, format!("error parsing {name}: {why}")),
            Err(_) => {}
        }
    }
    // `sets` has two items only if both fields could be parsed.
    if (completed_changed || failed_changed)
        && let [completed, failed] = &sets[..]
        && let Some(index) = indexes::common(completed, failed)
    {
        errors.invalid(
            &failed_at,
            after.failed_indexes.clone(),
            format!("failedIndexes and completedIndexes overlap at index: {index}"),
        );
    }
}
