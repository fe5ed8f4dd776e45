//! Sets a Job's conditions, and returns the Events that report them.

use caravel_api::time;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};

use super::completion::JobResult;
use super::work::JobWithPods;

pub const COMPLETE: &str = "Complete";
pub const FAILED: &str = "Failed";
/// This and [`FAILURE_TARGET`] are the interim conditions: the result is decided, but not all pods have terminated and
/// been counted.
pub const SUCCESS_CRITERIA_MET: &str = "SuccessCriteriaMet";
pub const FAILURE_TARGET: &str = "FailureTarget";
const SUSPENDED: &str = "Suspended";

/// An Event about a Job: whether it is a warning, its reason, and its message.
pub type JobEvent = (bool, String, String);

fn normal_event(reason: &str, message: &str) -> JobEvent {
    (false, reason.to_owned(), message.to_owned())
}

fn warning_event(reason: &str, message: &str) -> JobEvent {
    (true, reason.to_owned(), message.to_owned())
}

/// The condition of this type, if its status is `True`.
pub fn find<'a>(status: &'a JobStatus, condition_type: &str) -> Option<&'a JobCondition> {
    let mut conditions = status.conditions.iter().flatten();
    conditions.find(|condition| condition.type_ == condition_type && condition.status == "True")
}

/// The Complete or Failed condition of a finished Job.
pub fn finished(job: &Job) -> Option<&JobCondition> {
    let status = job.status.as_ref()?;
    find(status, COMPLETE).or_else(|| find(status, FAILED))
}

pub fn is_finished(job: &Job) -> bool {
    finished(job).is_some()
}

/// Sets a condition, and returns whether it changed. A false condition is not added if the Job never had it.
fn set(
    status: &mut JobStatus,
    condition_type: &str,
    is_true: bool,
    (reason, message): (&str, &str),
    now: Timestamp,
) -> bool {
    let conditions = status.conditions.get_or_insert_default();
    let position = conditions
        .iter()
        .position(|existing| existing.type_ == condition_type);
    let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    let new = JobCondition {
        type_: condition_type.to_owned(),
        status: if is_true { "True" } else { "False" }.to_owned(),
        reason: non_empty(reason),
        message: non_empty(message),
        last_probe_time: Some(time::time(now)),
        last_transition_time: Some(time::time(now)),
    };
    let changed = match position {
        Some(position) => {
            let old = &mut conditions[position];
            let differs =
                old.status != new.status || old.reason != new.reason || old.message != new.message;
            if differs {
                *old = new;
            }
            differs
        }
        None if is_true => {
            conditions.push(new);
            true
        }
        None => false,
    };
    if conditions.is_empty() {
        status.conditions = None;
    }
    changed
}

/// Records the Job's result in the interim condition. If `all_counted`, no pod is left to wait for, and the final
/// condition is set too.
pub fn record_result(
    status: &mut JobStatus,
    result: &JobResult,
    all_counted: bool,
    state: &JobWithPods<'_>,
) -> Vec<JobEvent> {
    let is_true = true;
    let why = (result.reason.as_str(), result.message.as_str());
    let (interim, final_) = if result.success {
        (SUCCESS_CRITERIA_MET, COMPLETE)
    } else {
        (FAILURE_TARGET, FAILED)
    };
    set(status, interim, is_true, why, state.now);
    if !all_counted {
        return Vec::new();
    }
    set(status, final_, is_true, why, state.now);
    if state.spec.completions != Some(0) {
        // Suspension clears the start time, but the API requires one of a finished Job that had work to do.
        status.start_time.get_or_insert(time::time(state.now));
    }
    if !result.success {
        return vec![warning_event(&result.reason, &result.message)];
    }
    status.completion_time = Some(time::time(state.now));
    let mut events = Vec::new();
    let completions = state.spec.completions;
    if completions.is_some_and(|wanted| status.succeeded.unwrap_or(0) > wanted) {
        let message = "Too many succeeded pods running after completion count reached";
        events.push(warning_event("TooManySucceededPods", message));
    }
    events.push(normal_event("Completed", "Job completed"));
    events
}

/// Records a suspension or a resumption. Suspension clears the start time, and resumption sets it to now.
pub fn record_suspension(status: &mut JobStatus, state: &JobWithPods<'_>) -> Option<JobEvent> {
    let is_suspended = state.is_suspended();
    let (condition_reason, event_reason, message) = if is_suspended {
        ("JobSuspended", "Suspended", "Job suspended")
    } else {
        ("JobResumed", "Resumed", "Job resumed")
    };
    let why = (condition_reason, message);
    let changed = set(status, SUSPENDED, is_suspended, why, state.now);
    if !changed {
        return None;
    }
    status.start_time = (!is_suspended).then(|| time::time(state.now));
    Some(normal_event(event_reason, message))
}
