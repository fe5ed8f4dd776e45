//! A Job's total successes and failures: those in its status, plus those of pods that the status does not list yet.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;

use super::failure_policy::{self, Verdict};
use super::indexes::Indexes;
use super::member;
use super::work::{Work, uncounted};
use crate::query::outline::Outline;
use crate::workload::pods;

#[derive(Default)]
pub struct Tally {
    pub succeeded: i32,
    pub failed: i32,
    /// The indexes that have succeeded. It is empty unless the Job is indexed.
    pub done: Indexes,
    /// The indexes that have failed permanently. It is `None` unless the Job has `backoffLimitPerIndex`.
    pub lost: Option<Indexes>,
    /// The last failed pod of each index that waits for a replacement. It keeps its finalizer until then, because the
    /// new pod inherits its failure counts.
    pub replaceable: BTreeMap<i32, Outline<Pod>>,
}

impl Tally {
    pub fn of(work: &Work<'_>) -> Self {
        let fresh = || work.pods.iter().filter(|pod| work.is_fresh(pod));
        let succeeded = || fresh().filter(|pod| pods::phase(pod) == "Succeeded");
        let failed = || fresh().filter(|pod| work.has_failed(pod));
        let policy = work.spec.pod_failure_policy.as_ref();
        let counts = |pod: &&Outline<Pod>| failure_policy::judge(policy, pod) != Verdict::Ignored;
        let waiting = uncounted(work.status);
        let length = |uids: &Option<Vec<String>>| uids.as_ref().map_or(0, Vec::len);
        let sum = |counted: Option<i32>, more: usize| {
            counted
                .unwrap_or(0)
                .saturating_add(i32::try_from(more).unwrap_or(i32::MAX))
        };
        let mut tally = Tally {
            succeeded: sum(
                work.status.succeeded,
                length(&waiting.succeeded) + succeeded().count(),
            ),
            failed: sum(
                work.status.failed,
                length(&waiting.failed) + failed().filter(counts).count(),
            ),
            ..Tally::default()
        };
        if work.is_indexed() {
            let completions = work.spec.completions.unwrap_or(0);
            let before = work.status.completed_indexes.as_deref().unwrap_or_default();
            let failed_before = work.status.failed_indexes.as_deref().unwrap_or_default();
            let failed_before = Indexes::parse(failed_before, completions);
            // The first result of an index stands: the API refuses a status that lists it as both completed and failed.
            let now = succeeded()
                .filter_map(|pod| work.index(pod))
                .filter(|index| !failed_before.contains(*index))
                .collect();
            tally.done = Indexes::parse(before, completions).and(&now);
            tally.succeeded = tally.done.count();
            if let Some(limit) = work.limit_per_index() {
                let lost = failed().filter(|pod| match failure_policy::judge(policy, pod) {
                    Verdict::FailsIndex => true,
                    Verdict::Ignored => false,
                    _ => member::failures(pod).0 >= limit,
                });
                let now = lost
                    .filter_map(|pod| work.index(pod))
                    .filter(|index| !tally.done.contains(*index))
                    .collect();
                tally.lost = Some(failed_before.and(&now));
                tally.replaceable = replaceable(work, &tally);
            }
        }
        tally
    }

    /// Whether the index has succeeded or has failed permanently.
    pub fn is_settled(&self, index: i32) -> bool {
        self.done.contains(index) || self.lost.as_ref().is_some_and(|lost| lost.contains(index))
    }
}

fn replaceable(work: &Work<'_>, tally: &Tally) -> BTreeMap<i32, Outline<Pod>> {
    let active = work.pods.iter().filter(|pod| pods::is_active(pod));
    let replaced: Indexes = active.filter_map(|pod| work.index(pod)).collect();
    let mut last: BTreeMap<i32, Outline<Pod>> = BTreeMap::new();
    let held = work.pods.iter().filter(|pod| member::has_finalizer(pod));
    for pod in held.filter(|pod| work.has_failed(pod)) {
        let Some(index) = work
            .index(pod)
            .filter(|index| !tally.is_settled(*index) && !replaced.contains(*index))
        else {
            continue;
        };
        let order = |pod: &Pod| (member::failures(pod).1, member::ended_at(pod));
        let known = last.entry(index).or_insert_with(|| pod.clone());
        if order(pod) > order(known) {
            *known = pod.clone();
        }
    }
    last
}
