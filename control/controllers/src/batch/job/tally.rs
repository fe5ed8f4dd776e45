//! Computes a Job's total successes and failures. Each total is the sum of three parts:
//!
//! - the counter in the status, such as `status.succeeded`;
//! - the *uncounted* pods, which are listed in `status.uncountedTerminatedPods`;
//! - the *unrecorded* pods, which have finished but are not in the status at all yet.
//!
//! In an indexed Job, the successes are the completed indexes instead, so that two pods with the
//! same index count once.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;

use super::failure_policy::{self, Verdict};
use super::indexes::Indexes;
use super::member;
use super::work::{JobWithPods, uncounted};
use crate::query::outline::Outline;
use crate::workload::pods;

#[derive(Default)]
pub struct Tally {
    pub succeeded: i32,
    pub failed: i32,
    /// The indexes that have succeeded. It is empty unless the Job is indexed.
    pub completed_indexes: Indexes,
    /// The indexes that have failed permanently. It is `None` unless the Job has `backoffLimitPerIndex`.
    pub failed_indexes: Option<Indexes>,
    /// The last failed pod of each index that waits for a replacement. The failed pod keeps its
    /// finalizer until it is replaced, because the new pod takes over its failure counts.
    pub replaceable: BTreeMap<i32, Outline<Pod>>,
}

impl Tally {
    pub fn of(state: &JobWithPods<'_>) -> Self {
        let status = state.status;
        let uncounted_pods = uncounted(status);
        let policy = state.spec.pod_failure_policy.as_ref();
        let new_successes = unrecorded_successes(state).count();
        let new_failures = unrecorded_failures(state)
            .filter(|pod| failure_policy::evaluate(policy, pod) != Verdict::Ignored)
            .count();
        let mut tally = Tally {
            succeeded: total(
                status.succeeded,
                uncounted_pods.succeeded.as_deref(),
                new_successes,
            ),
            failed: total(
                status.failed,
                uncounted_pods.failed.as_deref(),
                new_failures,
            ),
            ..Tally::default()
        };
        if state.is_indexed() {
            tally.count_indexes(state);
        }
        tally
    }

    /// Fills in the fields of an indexed Job, and replaces `succeeded` with the number of completed
    /// indexes.
    fn count_indexes(&mut self, state: &JobWithPods<'_>) {
        let completions = state.spec.completions.unwrap_or(0);
        let parse = |text: Option<&str>| Indexes::parse(text.unwrap_or_default(), completions);
        let completed_before = parse(state.status.completed_indexes.as_deref());
        let failed_before = parse(state.status.failed_indexes.as_deref());

        // An index that has already failed stays failed, even if one of its pods succeeds later.
        // The API refuses a status that lists an index as both completed and failed.
        let newly_completed: Indexes = unrecorded_successes(state)
            .filter_map(|pod| state.index(pod))
            .filter(|index| !failed_before.contains(*index))
            .collect();
        self.completed_indexes = completed_before.union(&newly_completed);
        self.succeeded = self.completed_indexes.count();

        let Some(limit) = state.limit_per_index() else {
            return;
        };
        let newly_failed: Indexes = unrecorded_failures(state)
            .filter(|pod| fails_its_index(state, pod, limit))
            .filter_map(|pod| state.index(pod))
            .filter(|index| !self.completed_indexes.contains(*index))
            .collect();
        self.failed_indexes = Some(failed_before.union(&newly_failed));
        self.replaceable = replaceable(state, self);
    }

    /// Whether the index has succeeded or has failed permanently.
    pub fn is_index_finished(&self, index: i32) -> bool {
        self.completed_indexes.contains(index)
            || self
                .failed_indexes
                .as_ref()
                .is_some_and(|failed| failed.contains(index))
    }
}

fn unrecorded_successes<'a>(state: &'a JobWithPods<'a>) -> impl Iterator<Item = &'a Outline<Pod>> {
    let all = state.pods.iter();
    all.filter(move |pod| state.needs_recording(pod) && pods::phase(pod) == "Succeeded")
}

fn unrecorded_failures<'a>(state: &'a JobWithPods<'a>) -> impl Iterator<Item = &'a Outline<Pod>> {
    let all = state.pods.iter();
    all.filter(move |pod| state.needs_recording(pod) && state.has_failed(pod))
}

/// Adds up the three parts of a total.
fn total(counter: Option<i32>, uncounted_uids: Option<&[String]>, unrecorded: usize) -> i32 {
    let more = uncounted_uids.unwrap_or_default().len() + unrecorded;
    let more = i32::try_from(more).unwrap_or(i32::MAX);
    counter.unwrap_or(0).saturating_add(more)
}

/// Whether a failed pod makes its index fail permanently, either by a `FailIndex` rule or because
/// the index has had `limit` retries.
fn fails_its_index(state: &JobWithPods<'_>, pod: &Pod, limit: i32) -> bool {
    match failure_policy::evaluate(state.spec.pod_failure_policy.as_ref(), pod) {
        Verdict::FailsIndex => true,
        Verdict::Ignored => false,
        _ => {
            // The pod's annotations count the failures of its index's earlier pods.
            let (earlier_failures_not_ignored, _) = member::failures(pod);
            earlier_failures_not_ignored >= limit
        }
    }
}

/// Computes [`Tally::replaceable`].
fn replaceable(state: &JobWithPods<'_>, tally: &Tally) -> BTreeMap<i32, Outline<Pod>> {
    let active = state.pods.iter().filter(|pod| pods::is_active(pod));
    let with_active_pod: Indexes = active.filter_map(|pod| state.index(pod)).collect();
    let mut last: BTreeMap<i32, Outline<Pod>> = BTreeMap::new();
    let with_finalizer = state.pods.iter().filter(|pod| member::has_finalizer(pod));
    for pod in with_finalizer.filter(|pod| state.has_failed(pod)) {
        let Some(index) = state.index(pod) else {
            continue;
        };
        if tally.is_index_finished(index) || with_active_pod.contains(index) {
            continue;
        }
        // An index's last pod is the one with the most earlier failures, including ignored ones.
        let order = |pod: &Pod| {
            let (_, earlier_failures) = member::failures(pod);
            (earlier_failures, member::ended_at(pod))
        };
        let latest = last.entry(index).or_insert_with(|| pod.clone());
        if order(pod) > order(latest) {
            *latest = pod.clone();
        }
    }
    last
}
