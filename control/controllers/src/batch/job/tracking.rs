//! Counts each terminated pod exactly once, in three writes. The leader may change after any of them.
//!
//! ```text
//! 1. status: the pod's UID is added to uncountedTerminatedPods   (the pod is now "listed")
//! 2. pod:    the tracking finalizer is removed
//! 3. status: the UID is removed, and succeeded or failed is incremented
//! ```
//!
//! A succeeded pod of an indexed Job is recorded in `completedIndexes` instead.
//!
//! Follows `trackJobStatusAndRemoveFinalizers` of `pkg/controller/job/job_controller.go`.

use std::collections::BTreeSet;

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::batch::v1::{JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;

use super::completion::End;
use super::failure_policy::{self, Verdict};
use super::indexes::Indexes;
use super::manage::PodChanges;
use super::member;
use super::tally::Tally;
use super::work::{Work, uncounted};
use crate::query::outline::Outline;
use crate::workload::pods;

/// The maximum number of pods that a status lists, which take about 20 KB.
const MAX_LISTED: usize = 500;

/// Returns the Job's status after step 3: listed pods that have lost their finalizer are moved to the counters.
pub fn settled(work: &Work<'_>) -> JobStatus {
    let held: BTreeSet<&str> = work
        .pods
        .iter()
        .filter(|pod| member::has_finalizer(pod))
        .filter_map(|pod| pod.metadata.uid.as_deref())
        .collect();
    let settle = |listed: &Option<Vec<String>>, counter: &mut Option<i32>| {
        let (left, gone): (Vec<String>, Vec<String>) = listed
            .iter()
            .flatten()
            .cloned()
            .partition(|uid| held.contains(uid.as_str()));
        let count = counter.unwrap_or(0) + i32::try_from(gone.len()).unwrap_or(i32::MAX);
        *counter = Some(count).filter(|count| *count > 0);
        Some(left).filter(|left| !left.is_empty())
    };
    let mut status = work.status.clone();
    let listed = uncounted(work.status);
    let left = UncountedTerminatedPods {
        succeeded: settle(&listed.succeeded, &mut status.succeeded),
        failed: settle(&listed.failed, &mut status.failed),
    };
    status.uncounted_terminated_pods = Some(left);
    if status.start_time.is_none() && !work.is_suspended() {
        status.start_time = Some(caravel_api::time::time(work.now));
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

/// Lists terminated pods in `status` (step 1). Returns the pods whose finalizers may be removed once that status is
/// written.
pub fn track(
    status: &mut JobStatus,
    work: &Work<'_>,
    tally: &Tally,
    end: Option<&End>,
    pod_changes: &PodChanges,
) -> Vec<Outline<Pod>> {
    let mut listed = status.uncounted_terminated_pods.take().unwrap_or_default();
    let mut done: Vec<i32> = Vec::new();
    let mut released = Vec::new();
    for pod in work.pods.iter().filter(|pod| member::has_finalizer(pod)) {
        if !work.is_listed(pod) {
            let length = |list: &Option<Vec<String>>| list.as_ref().map_or(0, Vec::len);
            let full =
                done.len() + length(&listed.succeeded) + length(&listed.failed) >= MAX_LISTED;
            if full || !may_release(work, tally, end, pod) {
                continue;
            }
            let uid = pod.metadata.uid().to_owned();
            if pods::phase(pod) == "Succeeded" {
                match work.index(pod).filter(|index| tally.done.contains(*index)) {
                    Some(index) => done.push(index),
                    None if work.is_indexed() => {}
                    None => listed.succeeded.get_or_insert_default().push(uid),
                }
            } else if is_failure(work, end, pod) && work.is_fresh(pod) {
                listed.failed.get_or_insert_default().push(uid);
            }
        }
        // This plan also deletes the pod, so an update would conflict. The next reconcile removes the finalizer.
        if !pod_changes.stops(pod) {
            released.push(pod.clone());
        }
    }
    status.uncounted_terminated_pods = Some(listed);
    if work.is_indexed() {
        let completions = work.spec.completions.unwrap_or(0);
        let before = work.status.completed_indexes.as_deref().unwrap_or_default();
        let done = Indexes::parse(before, completions).and(&done.into_iter().collect());
        status.succeeded = Some(done.count()).filter(|count| *count > 0);
        status.completed_indexes = Some(done.to_string()).filter(|text| !text.is_empty());
        status.failed_indexes = tally.lost.as_ref().map(Indexes::to_string);
    }
    released
}

/// Whether the pod's finalizer may be removed once it is listed. It is kept while the pod runs, and while a replacement
/// has yet to inherit its failure counts.
fn may_release(work: &Work<'_>, tally: &Tally, end: Option<&End>, pod: &Pod) -> bool {
    if work.is_deleting || end.is_some() || pods::phase(pod) == "Succeeded" {
        return true;
    }
    let kept = member::index(pod).and_then(|index| tally.replaceable.get(&index));
    work.has_failed(pod) && kept.is_none_or(|kept| kept.metadata.uid != pod.metadata.uid)
}

/// Whether the pod counts as a failure. When a Job fails, so do all of its running pods.
fn is_failure(work: &Work<'_>, end: Option<&End>, pod: &Pod) -> bool {
    let failed = work.has_failed(pod) || end.is_some_and(|end| !end.success);
    let policy = work.spec.pod_failure_policy.as_ref();
    failed && failure_policy::judge(policy, pod) != Verdict::Ignored
}
