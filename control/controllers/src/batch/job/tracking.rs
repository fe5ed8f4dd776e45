//! Counts each pod's end exactly once: first its name goes into the status, then its finalizer, then it is in the counter.
//!
//! Follows `trackJobStatusAndRemoveFinalizers` of `pkg/controller/job/job_controller.go`. Every step can be the last one
//! before another server takes over.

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

/// Pods that a status names: some 20 KB.
const NAMED_MAX: usize = 500;

/// The status with those in its counters that it named and that are held no longer.
pub fn settled(work: &Work<'_>) -> JobStatus {
    let held: BTreeSet<&str> = work
        .pods
        .iter()
        .filter(|pod| member::is_held(pod))
        .filter_map(|pod| pod.metadata.uid.as_deref())
        .collect();
    let settle = |named: &Option<Vec<String>>, counter: &mut Option<i32>| {
        let (left, gone): (Vec<String>, Vec<String>) = named
            .iter()
            .flatten()
            .cloned()
            .partition(|uid| held.contains(uid.as_str()));
        let count = counter.unwrap_or(0) + i32::try_from(gone.len()).unwrap_or(i32::MAX);
        *counter = Some(count).filter(|count| *count > 0);
        Some(left).filter(|left| !left.is_empty())
    };
    let mut status = work.status.clone();
    let named = uncounted(work.status);
    let left = UncountedTerminatedPods {
        succeeded: settle(&named.succeeded, &mut status.succeeded),
        failed: settle(&named.failed, &mut status.failed),
    };
    status.uncounted_terminated_pods = Some(left);
    if status.start_time.is_none() && !work.is_suspended() {
        status.start_time = Some(caravel_api::time::time(work.now));
    }
    status
}

/// Does the status name no pod that is still to be counted, or to end?
pub fn is_idle(status: &JobStatus) -> bool {
    let named = uncounted(status);
    named.succeeded.is_none()
        && named.failed.is_none()
        && status.terminating.unwrap_or(0) == 0
        && status.active.is_none()
}

/// Names the pods that have ended, and says which the status, once written, lets go.
pub fn track(
    status: &mut JobStatus,
    work: &Work<'_>,
    tally: &Tally,
    end: Option<&End>,
    staffing: &PodChanges,
) -> Vec<Outline<Pod>> {
    let mut named = status.uncounted_terminated_pods.take().unwrap_or_default();
    let mut done: Vec<i32> = Vec::new();
    let mut released = Vec::new();
    for pod in work.pods.iter().filter(|pod| member::is_held(pod)) {
        if !work.is_named(pod) {
            let length = |list: &Option<Vec<String>>| list.as_ref().map_or(0, Vec::len);
            let full = done.len() + length(&named.succeeded) + length(&named.failed) >= NAMED_MAX;
            if full || !may_go(work, tally, end, pod) {
                continue;
            }
            let uid = pod.metadata.uid().to_owned();
            if pods::phase(pod) == "Succeeded" {
                match work.index(pod).filter(|index| tally.done.contains(*index)) {
                    Some(index) => done.push(index),
                    None if work.is_indexed() => {}
                    None => named.succeeded.get_or_insert_default().push(uid),
                }
            } else if is_failure(work, end, pod) && work.is_fresh(pod) {
                named.failed.get_or_insert_default().push(uid);
            }
        }
        // What is being stopped has changed when this is read: it goes with the next look.
        if !staffing.stops(pod) {
            released.push(pod.clone());
        }
    }
    status.uncounted_terminated_pods = Some(named);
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

/// May the pod be let go once it is named? Not while it runs, nor while a replacement is to take over its failures.
fn may_go(work: &Work<'_>, tally: &Tally, end: Option<&End>, pod: &Pod) -> bool {
    if work.leaves || end.is_some() || pods::phase(pod) == "Succeeded" {
        return true;
    }
    let kept = member::index(pod).and_then(|index| tally.replaceable.get(&index));
    work.has_failed(pod) && kept.is_none_or(|kept| kept.metadata.uid != pod.metadata.uid)
}

/// Does the pod's end count as a failure? When a Job fails, all that still runs does.
fn is_failure(work: &Work<'_>, end: Option<&End>, pod: &Pod) -> bool {
    let failed = work.has_failed(pod) || end.is_some_and(|end| !end.success);
    let policy = work.spec.pod_failure_policy.as_ref();
    failed && failure_policy::judge(policy, pod) != Verdict::Ignored
}
