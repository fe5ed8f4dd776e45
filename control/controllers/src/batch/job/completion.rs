//! Decides whether a Job is finished, and why: its backoff limit, its deadline, or success.
//!
//! Follows `syncJob` of `pkg/controller/job/job_controller.go`, with the same order of checks,
//! reasons and messages. A result that is already in the Job's conditions is final.
//!
//! `Tally` holds the Job's numbers of succeeded and failed pods.

use caravel_api::time;
use k8s_openapi::api::core::v1::Pod;

use super::conditions;
use super::failure_policy::{self, Verdict};
use super::member::is_dismissed;
use super::success_policy;
use super::tally::Tally;
use super::work::JobWithPods;
use crate::engine::writes::action::Plan;
use crate::workload::pods;

/// A Job's final result, with the reason and message for its conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobResult {
    pub success: bool,
    pub reason: String,
    pub message: String,
}

impl JobResult {
    fn failure(reason: &str, message: impl Into<String>) -> Self {
        JobResult {
            success: false,
            reason: reason.to_owned(),
            message: message.into(),
        }
    }

    fn success(reason: &str, message: impl Into<String>) -> Self {
        JobResult {
            success: true,
            ..Self::failure(reason, message)
        }
    }

    /// The result of a Job that has reached its number of completions.
    pub fn completed() -> Self {
        Self::success(
            "CompletionsReached",
            "Reached expected number of succeeded pods",
        )
    }
}

/// Returns the Job's result if the pods that still run can no longer change it. If the Job's
/// deadline is still ahead, `plan` is set to reconcile the Job again at that time.
pub fn decided_result(
    state: &JobWithPods<'_>,
    tally: &Tally,
    plan: &mut Plan,
) -> Option<JobResult> {
    by_existing_condition(state)
        .or_else(|| by_failure_policy(state))
        .or_else(|| by_backoff_limit(state, tally))
        .or_else(|| by_deadline(state, plan))
        .or_else(|| by_failed_indexes(state, tally))
        .or_else(|| by_success_policy(state, tally))
}

fn by_existing_condition(state: &JobWithPods<'_>) -> Option<JobResult> {
    for (kind, success) in [
        (conditions::SUCCESS_CRITERIA_MET, true),
        (conditions::FAILURE_TARGET, false),
    ] {
        if let Some(condition) = conditions::find(state.status, kind) {
            return Some(JobResult {
                success,
                reason: condition.reason.clone().unwrap_or_default(),
                message: condition.message.clone().unwrap_or_default(),
            });
        }
    }
    None
}

fn by_failure_policy(state: &JobWithPods<'_>) -> Option<JobResult> {
    let policy = state.spec.pod_failure_policy.as_ref()?;
    // A "dismissed" pod was deleted by the Job controller, so the pod's exit code does not show
    // whether its work failed.
    let mut failed = state
        .pods
        .iter()
        .filter(|pod| state.has_failed(pod) && !is_dismissed(pod));
    failed.find_map(|pod| match failure_policy::evaluate(Some(policy), pod) {
        Verdict::FailsJob(message) => Some(JobResult::failure("PodFailurePolicy", message)),
        _ => None,
    })
}

fn by_backoff_limit(state: &JobWithPods<'_>, tally: &Tally) -> Option<JobResult> {
    let limit = state.spec.backoff_limit.unwrap_or(6);
    // With `restartPolicy: OnFailure`, each restart of a container counts as a failure.
    let restarts: i32 = if restarts_in_place(state) {
        state
            .pods
            .iter()
            .map(|pod| restart_count(pod))
            .fold(0, i32::saturating_add)
    } else {
        0
    };
    // With a limit of 0, the first restart fails the Job.
    let exceeded = tally.failed > limit || (restarts > 0 && restarts >= limit);
    exceeded.then(|| {
        JobResult::failure(
            "BackoffLimitExceeded",
            "Job has reached the specified backoff limit",
        )
    })
}

fn restarts_in_place(state: &JobWithPods<'_>) -> bool {
    let pod = state.spec.template.spec.as_ref();
    pod.and_then(|pod| pod.restart_policy.as_deref()) == Some("OnFailure")
}

fn restart_count(pod: &Pod) -> i32 {
    let status = pod.status.as_ref().filter(|_| !pods::is_terminal(pod));
    let containers = status.into_iter().flat_map(|status| {
        let init = status.init_container_statuses.iter().flatten();
        init.chain(status.container_statuses.iter().flatten())
    });
    containers
        .map(|container| container.restart_count)
        .fold(0, i32::saturating_add)
}

fn by_deadline(state: &JobWithPods<'_>, plan: &mut Plan) -> Option<JobResult> {
    let seconds = state.spec.active_deadline_seconds?;
    if state.is_suspended() {
        return None;
    }
    let started = state.status.start_time.as_ref();
    let deadline = time::after(started.map_or(state.now, |time| time.0), seconds);
    if deadline > state.now {
        plan.again(deadline);
        return None;
    }
    Some(JobResult::failure(
        "DeadlineExceeded",
        "Job was active longer than specified deadline",
    ))
}

fn by_failed_indexes(state: &JobWithPods<'_>, tally: &Tally) -> Option<JobResult> {
    let failed = tally.failed_indexes.as_ref()?.count();
    if state
        .spec
        .max_failed_indexes
        .is_some_and(|max| failed > max)
    {
        return Some(JobResult::failure(
            "MaxFailedIndexesExceeded",
            "Job has exceeded the specified maximal number of failed indexes",
        ));
    }
    let all_finished =
        failed + tally.completed_indexes.count() >= state.spec.completions.unwrap_or(0);
    (failed > 0 && all_finished)
        .then(|| JobResult::failure("FailedIndexes", "Job has failed indexes"))
}

fn by_success_policy(state: &JobWithPods<'_>, tally: &Tally) -> Option<JobResult> {
    let policy = state.spec.success_policy.as_ref()?;
    let completions = state.spec.completions.unwrap_or(0);
    success_policy::met(policy, completions, &tally.completed_indexes)
        .map(|message| JobResult::success("SuccessPolicy", message))
}

/// Whether enough pods have succeeded and none is active. Without `spec.completions`, one success is enough.
pub fn is_complete(state: &JobWithPods<'_>, tally: &Tally, active: usize) -> bool {
    let enough = match state.spec.completions {
        Some(completions) => tally.succeeded >= completions,
        None => tally.succeeded > 0,
    };
    enough && active == 0
}
