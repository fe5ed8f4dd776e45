//! Computes a Job's total successes and failures. They are the sum of the counters in its status,
//! the pods in `status.uncountedTerminatedPods`, and the pods that the status does not list yet.
//!
//! A pod is *unrecorded* while the Job's status does not include the pod's result. An
//! `Outline<Pod>` is a pod without its large fields.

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
        let unrecorded = || state.pods.iter().filter(|pod| state.is_unrecorded(pod));
        let succeeded = || unrecorded().filter(|pod| pods::phase(pod) == "Succeeded");
        let failed = || unrecorded().filter(|pod| state.has_failed(pod));
        let policy = state.spec.pod_failure_policy.as_ref();
        let is_counted =
            |pod: &&Outline<Pod>| failure_policy::evaluate(policy, pod) != Verdict::Ignored;
        let uncounted_pods = uncounted(state.status);
        let length = |uids: &Option<Vec<String>>| uids.as_ref().map_or(0, Vec::len);
        let sum = |counted: Option<i32>, more: usize| {
            counted
                .unwrap_or(0)
                .saturating_add(i32::try_from(more).unwrap_or(i32::MAX))
        };
        let mut tally = Tally {
            succeeded: sum(
                state.status.succeeded,
                length(&uncounted_pods.succeeded) + succeeded().count(),
            ),
            failed: sum(
                state.status.failed,
                length(&uncounted_pods.failed) + failed().filter(is_counted).count(),
            ),
            ..Tally::default()
        };
        if state.is_indexed() {
            let completions = state.spec.completions.unwrap_or(0);
            let completed_before = state
                .status
                .completed_indexes
                .as_deref()
                .unwrap_or_default();
            let failed_before = state.status.failed_indexes.as_deref().unwrap_or_default();
            let failed_before = Indexes::parse(failed_before, completions);
            // An index that has already failed stays failed, even if one of its pods succeeds
            // later. The API refuses a status that lists an index as both completed and failed.
            let new_indexes = succeeded()
                .filter_map(|pod| state.index(pod))
                .filter(|index| !failed_before.contains(*index))
                .collect();
            tally.completed_indexes =
                Indexes::parse(completed_before, completions).union(&new_indexes);
            tally.succeeded = tally.completed_indexes.count();
            if let Some(limit) = state.limit_per_index() {
                let failed_for_good =
                    failed().filter(|pod| match failure_policy::evaluate(policy, pod) {
                        Verdict::FailsIndex => true,
                        Verdict::Ignored => false,
                        // `.0` is the number of the index's earlier failures that count towards the
                        // limit.
                        _ => member::failures(pod).0 >= limit,
                    });
                let new_indexes = failed_for_good
                    .filter_map(|pod| state.index(pod))
                    .filter(|index| !tally.completed_indexes.contains(*index))
                    .collect();
                tally.failed_indexes = Some(failed_before.union(&new_indexes));
                tally.replaceable = replaceable(state, &tally);
            }
        }
        tally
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

/// Computes [`Tally::replaceable`].
fn replaceable(state: &JobWithPods<'_>, tally: &Tally) -> BTreeMap<i32, Outline<Pod>> {
    let active = state.pods.iter().filter(|pod| pods::is_active(pod));
    let replaced: Indexes = active.filter_map(|pod| state.index(pod)).collect();
    let mut last: BTreeMap<i32, Outline<Pod>> = BTreeMap::new();
    let with_finalizer = state.pods.iter().filter(|pod| member::has_finalizer(pod));
    for pod in with_finalizer.filter(|pod| state.has_failed(pod)) {
        let Some(index) = state
            .index(pod)
            .filter(|index| !tally.is_index_finished(*index) && !replaced.contains(*index))
        else {
            continue;
        };
        // `.1` is the number of all earlier failures of the index, including ignored ones.
        let order = |pod: &Pod| (member::failures(pod).1, member::ended_at(pod));
        let latest = last.entry(index).or_insert_with(|| pod.clone());
        if order(pod) > order(latest) {
            *latest = pod.clone();
        }
    }
    last
}
