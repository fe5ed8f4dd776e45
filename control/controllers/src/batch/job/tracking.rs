//! Counts each terminated pod of a Job exactly once, in three writes. The count stays correct if
//! the leader changes after any of them.
//!
//! ```text
//! 1. status: the pod's UID is added to uncountedTerminatedPods   (the pod is now "listed")
//! 2. pod:    the tracking finalizer is removed                   (the pod is now "released")
//! 3. status: the UID is removed, and succeeded or failed is incremented
//! ```
//!
//! [`track`] prepares steps 1 and 2. In a later reconcile, [`count_released_pods`] prepares step 3.
//! A succeeded pod of an indexed Job is recorded in `completedIndexes` instead of being listed.
//!
//! Follows `trackJobStatusAndRemoveFinalizers` of `pkg/controller/job/job_controller.go`.

use std::collections::BTreeSet;

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::batch::v1::{JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;

use super::completion::JobResult;
use super::failure_policy::{self, Verdict};
use super::indexes::Indexes;
use super::manage::PodChanges;
use super::member;
use super::tally::Tally;
use super::work::{JobWithPods, uncounted};
use crate::query::outline::Outline;
use crate::workload::pods;

/// The maximum number of pods that a status lists. That many UIDs take about 20 KB. Indexes that
/// are newly recorded as completed count against this limit too.
const MAX_LISTED: usize = 500;

/// Lists terminated pods in `status` (step 1), and returns the pods to release once that status is
/// written (step 2).
///
/// `tally` has all of the Job's successes and failures, including those that no status has yet.
/// `result` is the Job's final outcome, if that is decided. `pod_changes` has the pods that this
/// reconcile deletes.
pub fn track(
    status: &mut JobStatus,
    state: &JobWithPods<'_>,
    tally: &Tally,
    result: Option<&JobResult>,
    pod_changes: &PodChanges,
) -> Vec<Outline<Pod>> {
    let mut listed = status.uncounted_terminated_pods.take().unwrap_or_default();
    let mut newly_completed: Vec<i32> = Vec::new();
    let mut to_release = Vec::new();
    for pod in state.pods.iter().filter(|pod| member::has_finalizer(pod)) {
        // A pod that an earlier reconcile has listed only needs to be released.
        if !state.is_listed(pod) {
            let length = |list: &Option<Vec<String>>| list.as_ref().map_or(0, Vec::len);
            let is_full =
                newly_completed.len() + length(&listed.succeeded) + length(&listed.failed)
                    >= MAX_LISTED;
            if is_full || !may_release(state, tally, result, pod) {
                // The pod keeps its finalizer until a later reconcile.
                continue;
            }
            let uid = pod.metadata.uid().to_owned();
            if pods::phase(pod) == "Succeeded" {
                // An indexed Job records the pod's index, and any other Job its UID. `tally`
                // already includes this pod, so it has the index if the success counts.
                match state
                    .index(pod)
                    .filter(|index| tally.completed_indexes.contains(*index))
                {
                    Some(index) => newly_completed.push(index),
                    // The index is invalid or has already failed, so this success does not count.
                    None if state.is_indexed() => {}
                    None => listed.succeeded.get_or_insert_default().push(uid),
                }
            } else if is_failure(state, result, pod) && state.needs_recording(pod) {
                // A failure is always recorded by its UID.
                listed.failed.get_or_insert_default().push(uid);
            }
        }
        // If this reconcile also deletes the pod, an update of the pod would conflict. The next
        // reconcile removes its finalizer instead.
        if !pod_changes.stops(pod) {
            to_release.push(pod.clone());
        }
    }
    status.uncounted_terminated_pods = Some(listed);
    if state.is_indexed() {
        record_indexes(status, state, tally, newly_completed);
    }
    to_release
}

/// Whether the pod's finalizer may be removed once the pod is listed. The pod must have succeeded
/// or failed, unless the Job has a result or is being deleted.
fn may_release(
    state: &JobWithPods<'_>,
    tally: &Tally,
    result: Option<&JobResult>,
    pod: &Pod,
) -> bool {
    if state.is_deleting || result.is_some() || pods::phase(pod) == "Succeeded" {
        return true;
    }
    // With `backoffLimitPerIndex`, the last failed pod of an index must stay until its replacement
    // exists, because the replacement copies the failure counts from that pod's annotations.
    let last_failed = member::index(pod).and_then(|index| tally.replaceable.get(&index));
    let awaits_replacement = last_failed.is_some_and(|last| last.metadata.uid == pod.metadata.uid);
    state.has_failed(pod) && !awaits_replacement
}

/// Whether the pod counts as a failure. When a Job fails, so do all of its running pods.
fn is_failure(state: &JobWithPods<'_>, result: Option<&JobResult>, pod: &Pod) -> bool {
    let failed = state.has_failed(pod) || result.is_some_and(|result| !result.success);
    let policy = state.spec.pod_failure_policy.as_ref();
    failed && failure_policy::evaluate(policy, pod) != Verdict::Ignored
}

/// Updates the completed and failed indexes in the status of an indexed Job.
fn record_indexes(
    status: &mut JobStatus,
    state: &JobWithPods<'_>,
    tally: &Tally,
    newly_completed: Vec<i32>,
) {
    let completions = state.spec.completions.unwrap_or(0);
    let stored_indexes = state
        .status
        .completed_indexes
        .as_deref()
        .unwrap_or_default();
    let completed =
        Indexes::parse(stored_indexes, completions).union(&newly_completed.into_iter().collect());
    status.succeeded = Some(completed.count()).filter(|count| *count > 0);
    status.completed_indexes = Some(completed.to_string()).filter(|text| !text.is_empty());
    status.failed_indexes = tally.failed_indexes.as_ref().map(Indexes::to_string);
}

/// Returns the Job's status after step 3, which moves the released pods from the list to the
/// counters.
pub fn count_released_pods(state: &JobWithPods<'_>) -> JobStatus {
    let with_finalizer: BTreeSet<&str> = state
        .pods
        .iter()
        .filter(|pod| member::has_finalizer(pod))
        .filter_map(|pod| pod.metadata.uid.as_deref())
        .collect();
    // Adds the released pods to `counter`, and returns those that stay listed.
    let count_released = |listed: &Option<Vec<String>>, counter: &mut Option<i32>| {
        let (still_listed, released): (Vec<String>, Vec<String>) = listed
            .iter()
            .flatten()
            .cloned()
            .partition(|uid| with_finalizer.contains(uid.as_str()));
        let count = counter.unwrap_or(0) + i32::try_from(released.len()).unwrap_or(i32::MAX);
        *counter = Some(count).filter(|count| *count > 0);
        Some(still_listed).filter(|still_listed| !still_listed.is_empty())
    };
    let mut status = state.status.clone();
    let listed = uncounted(state.status);
    let still_listed = UncountedTerminatedPods {
        succeeded: count_released(&listed.succeeded, &mut status.succeeded),
        failed: count_released(&listed.failed, &mut status.failed),
    };
    status.uncounted_terminated_pods = Some(still_listed);
    if status.start_time.is_none() && !state.is_suspended() {
        status.start_time = Some(caravel_api::time::time(state.now));
    }
    status
}

/// Whether the status shows no pod that is active, terminating or still to be counted.
pub fn is_idle(status: &JobStatus) -> bool {
    let listed = uncounted(status);
    listed.succeeded.is_none()
        && listed.failed.is_none()
        && status.terminating.unwrap_or(0) == 0
        && status.active.is_none()
}
