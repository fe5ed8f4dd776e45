//! Decides which pods a Job creates or deletes now. One reconcile either creates or deletes pods,
//! and at most `BURST` (500) of them.
//!
//! [`decide`] chooses the changes, and [`PodChanges::actions`] turns them into writes.
//!
//! Follows `manageJob` of `pkg/controller/job/job_controller.go`.
//!
//! To *dismiss* a pod is to annotate the pod and remove its tracking finalizer before deleting it,
//! so that the pod does not count as a failure. A Job dismisses the pods that it no longer needs.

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
    to_delete: Vec<Outline<Pod>>,
    /// The names of `to_delete`.
    names: BTreeSet<Option<String>>,
    /// Whether the pods in `to_delete` are dismissed.
    dismisses: bool,
    /// One entry for each pod to create: its completion index, or `None` if the Job is not indexed.
    to_create: Vec<Option<Indexed>>,
}

impl PodChanges {
    /// Deletes all active pods of a Job that has succeeded or failed. If the Job has succeeded, the
    /// pods are dismissed. Otherwise they count as failed.
    pub fn stop(state: &JobWithPods<'_>, has_succeeded: bool) -> Self {
        Self::deleting(active(&state.pods), has_succeeded)
    }

    fn deleting(to_delete: Vec<Outline<Pod>>, dismisses: bool) -> Self {
        PodChanges {
            names: to_delete
                .iter()
                .map(|pod| pod.metadata.name.clone())
                .collect(),
            to_delete,
            dismisses,
            to_create: Vec::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.to_delete.is_empty() && self.to_create.is_empty()
    }

    pub fn stops(&self, pod: &Outline<Pod>) -> bool {
        self.names.contains(&pod.metadata.name)
    }

    /// The number of active pods after these changes.
    pub fn active(&self, state: &JobWithPods<'_>) -> usize {
        active(&state.pods).len() - self.to_delete.len() + self.to_create.len()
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
        status.terminating = Some(number(state.terminating().count() + self.to_delete.len()));
    }

    /// Returns the writes that delete pods, and those that create pods. The deletions are in two
    /// groups that may fail independently: plain deletions, and dismissals followed by their
    /// deletions.
    pub fn actions(self, state: &JobWithPods<'_>) -> ([Vec<Action>; 2], Vec<Action>) {
        let (create_events, delete_events) = pod_events(state.job);
        let (dismissed, not_dismissed): (Vec<_>, Vec<_>) = (self.to_delete.into_iter())
            .partition(|pod| self.dismisses && member::has_finalizer(pod));
        let delete = |pod: &Outline<Pod>| Action::delete(&**pod).with_events(delete_events.clone());
        let dismissals = dismissed.iter().map(member::dismiss);
        let deletions = [
            not_dismissed.iter().map(delete).collect(),
            dismissals.chain(dismissed.iter().map(delete)).collect(),
        ];
        if self.to_create.is_empty() {
            return (deletions, Vec::new());
        }
        // Each pod is built only when its request is sent, from one shared template.
        let job_name = state.job.metadata.name().to_owned();
        let shared = Arc::new((member::new(state), job_name, create_events));
        let creations = self.to_create.into_iter().map(|indexed| {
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
        (deletions, creations.collect())
    }
}

/// Decides the changes for an unfinished Job. `tally` counts its pods' successes and failures. If a
/// back-off delays new pods, `plan` is set to reconcile the Job again when the back-off ends.
pub fn decide(state: &JobWithPods<'_>, tally: &Tally, plan: &mut Plan) -> PodChanges {
    let active_pods = active(&state.pods);
    let wanted = if state.is_suspended() {
        0
    } else {
        wanted_count(state, tally, active_pods.len())
    };
    let mut to_delete = surplus(
        state,
        &active_pods,
        active_pods.len().saturating_sub(wanted),
    );
    to_delete.truncate(BURST);
    if !to_delete.is_empty() {
        let dismisses = true;
        return PodChanges::deleting(to_delete, dismisses);
    }
    // With `podReplacementPolicy: Failed`, a terminating pod is not replaced until it has
    // terminated.
    let terminating = if state.waits_for_termination() {
        state.terminating().count()
    } else {
        0
    };
    let missing = wanted
        .saturating_sub(active_pods.len() + terminating)
        .min(BURST);
    let to_create = if missing == 0 {
        Vec::new()
    } else if state.limit_per_index().is_some() {
        // Each index has its own back-off, which replaces that of the whole Job.
        start_indexes(state, tally, missing, plan)
    } else if let Some(at) = backoff::of_job(state).filter(|at| *at > state.now) {
        // Pods have failed recently, so create none until the Job's back-off ends.
        plan.again(at);
        Vec::new()
    } else if state.is_indexed() {
        pending_indexes(state, tally)
            .take(missing)
            .map(|index| Some(Indexed::new(state, index, None)))
            .collect()
    } else {
        vec![None; missing]
    };
    PodChanges {
        to_create,
        ..PodChanges::default()
    }
}

/// The number of pods that should be active.
fn wanted_count(state: &JobWithPods<'_>, tally: &Tally, active: usize) -> usize {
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

/// Chooses at least `at_least` pods to delete, the least useful first. Useless pods are always
/// chosen: those that are already dismissed, or whose completion index is invalid or duplicated.
fn surplus(state: &JobWithPods<'_>, active: &[Outline<Pod>], at_least: usize) -> Vec<Outline<Pod>> {
    let mut ranked = active.to_vec();
    // Sort into the order of deletion. The empty list turns off the ranking by pods per node:
    // unlike a ReplicaSet, a Job does not discard progress to spread its pods over nodes.
    ranking::sort(&mut ranked, &[], state.now);
    // Visit the pods in reverse, from the most useful to the least. If several pods have the same
    // index, the most useful one therefore takes the index and is kept.
    let mut taken = BTreeSet::new();
    let (mut useful, mut to_delete) = (Vec::new(), Vec::new());
    for pod in ranked.into_iter().rev() {
        let is_useful = if member::is_dismissed(&pod) {
            false
        } else if !state.is_indexed() {
            true
        } else if let Some(index) = state.index(&pod) {
            // This is false if a more useful pod has taken the index.
            taken.insert(index)
        } else {
            false
        };
        if is_useful {
            useful.push(pod);
        } else {
            to_delete.push(pod);
        }
    }
    // The least useful pod is now the last in `useful`.
    while to_delete.len() < at_least
        && let Some(pod) = useful.pop()
    {
        to_delete.push(pod);
    }
    to_delete
}

/// The unfinished indexes that have no pod, lowest first.
fn pending_indexes(state: &JobWithPods<'_>, tally: &Tally) -> impl Iterator<Item = i32> {
    let waits = state.waits_for_termination();
    // A terminating pod still occupies its index if the Job waits for its termination.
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
    let mut to_create = Vec::new();
    for index in pending_indexes(state, tally).take(missing) {
        // The index's last failed pod, if it has one, determines the back-off.
        let failed = tally.replaceable.get(&index);
        match failed.and_then(|failed| backoff::of_index(failed)) {
            Some(at) if at > state.now => plan.again(at),
            _ => to_create.push(Some(Indexed::new(state, index, failed))),
        }
    }
    to_create
}
