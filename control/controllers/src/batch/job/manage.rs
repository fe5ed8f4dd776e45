//! Decides which pods a Job creates or deletes now. One reconcile either creates or deletes pods,
//! and at most `BURST` (500) of them.
//!
//! Follows `manageJob` of `pkg/controller/job/job_controller.go`.
//!
//! To *dismiss* a pod is to annotate the pod and remove its tracking finalizer before deleting it,
//! so that the pod does not count as a failure. A Job dismisses the pods that it no longer needs.
//!
//! `Tally` holds the Job's numbers of successes and failures. An `Outline` is a copy of an object
//! without its large fields.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use k8s_openapi::api::batch::v1::JobStatus;
use k8s_openapi::api::core::v1::Pod;

use super::member::Indexed;
use super::tally::Tally;
use super::work::JobWithPods;
use super::{active, backoff, member, pod_events};
use crate::engine::writes::action::{Action, Plan};
use crate::engine::writes::deferred::BURST;
use crate::query::outline::Outline;
use crate::workload::{pods, ranking};

/// The pods that one reconcile of a Job deletes and creates.
#[derive(Default)]
pub struct PodChanges {
    /// The pods to delete.
    stopped: Vec<Outline<Pod>>,
    /// The names of `stopped`.
    names: BTreeSet<Option<String>>,
    /// Whether the pods in `stopped` are dismissed.
    dismisses: bool,
    /// One entry for each pod to create: its completion index, or `None` if the Job is not indexed.
    started: Vec<Option<Indexed>>,
}

impl PodChanges {
    /// Deletes all active pods of a Job that has succeeded or failed. If the Job has succeeded, the
    /// pods are dismissed. Otherwise they count as failed.
    pub fn stop(state: &JobWithPods<'_>, has_succeeded: bool) -> Self {
        Self::stopping(active(&state.pods), has_succeeded)
    }

    fn stopping(stopped: Vec<Outline<Pod>>, dismisses: bool) -> Self {
        PodChanges {
            names: stopped
                .iter()
                .map(|pod| pod.metadata.name.clone())
                .collect(),
            stopped,
            dismisses,
            started: Vec::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.stopped.is_empty() && self.started.is_empty()
    }

    pub fn stops(&self, pod: &Outline<Pod>) -> bool {
        self.names.contains(&pod.metadata.name)
    }

    /// The number of active pods after these changes.
    pub fn active(&self, state: &JobWithPods<'_>) -> usize {
        active(&state.pods).len() - self.stopped.len() + self.started.len()
    }

    /// Sets `active`, `ready` and `terminating` to their values after these changes. If a write of
    /// the previous reconcile failed, these changes may fail too. In that case, the counts leave
    /// the changes out, and describe the pods as they are now.
    pub fn set_pod_counts(
        &self,
        state: &JobWithPods<'_>,
        last_write_failed: bool,
        status: &mut JobStatus,
    ) {
        if last_write_failed {
            return Self::default().set_pod_counts(state, false, status);
        }
        let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let ready = state
            .pods
            .iter()
            .filter(|pod| pods::is_active(pod) && pods::is_ready(pod) && !self.stops(pod));
        status.ready = Some(number(ready.count()));
        status.active = Some(number(self.active(state))).filter(|count| *count > 0);
        status.terminating = Some(number(state.terminating().count() + self.stopped.len()));
    }

    /// Returns the writes that delete pods, and those that create pods. The deletions are in two
    /// groups that may fail independently: plain deletions, and dismissals followed by their
    /// deletions.
    pub fn actions(self, state: &JobWithPods<'_>) -> ([Vec<Action>; 2], Vec<Action>) {
        let (created, deleted) = pod_events(state.job);
        let (to_dismiss, to_delete): (Vec<_>, Vec<_>) = (self.stopped.into_iter())
            .partition(|pod| self.dismisses && member::has_finalizer(pod));
        let delete = |pod: &Outline<Pod>| Action::delete(&**pod).with_events(deleted.clone());
        let dismissals = to_dismiss.iter().map(member::dismiss);
        let stops = [
            to_delete.iter().map(delete).collect(),
            dismissals.chain(to_dismiss.iter().map(delete)).collect(),
        ];
        if self.started.is_empty() {
            return (stops, Vec::new());
        }
        // Each pod is built only when its request is sent, from one shared template.
        let job = state.job.metadata.name().to_owned();
        let shared = Arc::new((member::new(state), job, created));
        let starts = self.started.into_iter().map(|indexed| {
            let shared = shared.clone();
            Action::create_later(move || {
                let (pod, job, write_events) = &*shared;
                let create = match indexed {
                    Some(indexed) => Action::create(&member::with_index(pod.clone(), job, indexed)),
                    None => Action::create(pod),
                };
                create.with_events(write_events.clone())
            })
        });
        (stops, starts.collect())
    }
}

/// Decides the changes for a Job that has neither succeeded nor failed yet. If a back-off delays
/// new pods, `plan` is set to reconcile the Job again when the back-off ends.
pub fn decide(state: &JobWithPods<'_>, tally: &Tally, plan: &mut Plan) -> PodChanges {
    let active = active(&state.pods);
    let wanted = if state.is_suspended() {
        0
    } else {
        wanted(state, tally, active.len())
    };
    let mut stopped = surplus(state, &active, active.len().saturating_sub(wanted));
    stopped.truncate(BURST);
    if !stopped.is_empty() {
        return PodChanges::stopping(stopped, true);
    }
    // With `podReplacementPolicy: Failed`, a terminating pod is not replaced until it has
    // terminated.
    let terminating = if state.waits_for_termination() {
        state.terminating().count()
    } else {
        0
    };
    let missing = wanted.saturating_sub(active.len() + terminating).min(BURST);
    let started = if missing == 0 {
        Vec::new()
    } else if state.limit_per_index().is_some() {
        start_indexes(state, tally, missing, plan)
    } else if let Some(at) = backoff::of_job(state).filter(|at| *at > state.now) {
        plan.again(at);
        Vec::new()
    } else if state.is_indexed() {
        let pending = pending(state, tally).take(missing);
        pending
            .map(|index| Some(Indexed::new(state, index, None)))
            .collect()
    } else {
        vec![None; missing]
    };
    PodChanges {
        started,
        ..PodChanges::default()
    }
}

/// The number of pods that should be active.
fn wanted(state: &JobWithPods<'_>, tally: &Tally, active: usize) -> usize {
    let parallelism = state.spec.parallelism.unwrap_or(1);
    let wanted = match state.spec.completions {
        Some(completions) => parallelism.min(completions.saturating_sub(tally.succeeded)),
        // In a work queue Job, one success means that the work is done. The other pods may finish,
        // and no new one starts.
        None if tally.succeeded > 0 => return active,
        None => parallelism,
    };
    usize::try_from(wanted).unwrap_or(0)
}

/// Chooses the pods to delete. It always chooses the pods whose work cannot count any more, because
/// they were dismissed or another pod has their index. It then adds the least useful of the other
/// pods, until it has `at_least` pods.
fn surplus(state: &JobWithPods<'_>, active: &[Outline<Pod>], at_least: usize) -> Vec<Outline<Pod>> {
    let mut ranked = active.to_vec();
    // Sort into the order of deletion. The empty list turns off the ranking by pods per node:
    // unlike a ReplicaSet, a Job does not discard progress to spread its pods over nodes.
    ranking::sort(&mut ranked, &[], state.now);
    let mut taken = BTreeSet::new();
    let mut is_useful = |pod: &Outline<Pod>| {
        let index = state.index(pod);
        !member::is_dismissed(pod)
            && (!state.is_indexed() || index.is_some_and(|index| taken.insert(index)))
    };
    let (mut useful, mut stopped): (Vec<_>, Vec<_>) =
        ranked.into_iter().rev().partition(|pod| is_useful(pod));
    while stopped.len() < at_least
        && let Some(pod) = useful.pop()
    {
        stopped.push(pod);
    }
    stopped
}

/// The unfinished indexes that have no pod, lowest first.
fn pending(state: &JobWithPods<'_>, tally: &Tally) -> impl Iterator<Item = i32> {
    let waits = state.waits_for_termination();
    let taken = state
        .pods
        .iter()
        .filter(|pod| pods::is_active(pod) || (waits && !pods::is_terminal(pod)));
    let taken = taken.filter_map(|pod| state.index(pod)).collect();
    let mut excluded = tally.completed_indexes.union(&taken);
    if let Some(failed) = &tally.failed_indexes {
        excluded = excluded.union(failed);
    }
    let missing: Vec<i32> = excluded
        .missing(state.spec.completions.unwrap_or(0))
        .take(BURST)
        .collect();
    missing.into_iter()
}

/// Starts the pending indexes of a Job with `backoffLimitPerIndex`, in which each index has its own
/// back-off.
fn start_indexes(
    state: &JobWithPods<'_>,
    tally: &Tally,
    missing: usize,
    plan: &mut Plan,
) -> Vec<Option<Indexed>> {
    let mut started = Vec::new();
    for index in pending(state, tally).take(missing) {
        // The index's last failed pod, if it has one, determines the back-off.
        let failed = tally.replaceable.get(&index);
        match failed.and_then(|failed| backoff::of_index(failed)) {
            Some(at) if at > state.now => plan.again(at),
            _ => started.push(Some(Indexed::new(state, index, failed))),
        }
    }
    started
}
