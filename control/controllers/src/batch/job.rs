//! The Job controller: runs pods until enough have succeeded or too many have failed.
//!
//! Follows `pkg/controller/job`. A terminated pod is counted in three steps, so that a crash
//! neither loses it nor counts it twice:
//!
//! 1. The Job's status lists the pod in `uncountedTerminatedPods` or `completedIndexes`.
//! 2. The pod is *released*: its tracking finalizer is removed.
//! 3. The pod is added to the Job's counters.
//!
//! A reconcile writes nothing itself. It returns a `Plan`: the API writes to make, in order.

use std::collections::BTreeMap;

use caravel_api::ObjectName;
use caravel_store::Undecodable;
use k8s_openapi::api::batch::v1::{Job, JobStatus};
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, WriteEvents, reference};
use crate::query::namespaces::{self, is_active};
use crate::query::outline::Outline;
use crate::query::selectors::Selects;
use crate::workload::adoption::controller_or_adopters;
use crate::workload::{adoption, pods};

pub mod backoff;
pub mod completion;
pub mod conditions;
pub mod failure_policy;
pub mod indexes;
pub mod manage;
pub mod member;
pub mod success_policy;
pub mod tally;
pub mod tracking;
pub mod work;

use completion::JobResult;
use manage::PodChanges;
use tally::Tally;
use work::JobWithPods;

pub const CONTROLLER: Controller = Controller {
    name: "job",
    identity: IDENTITY,
    workers: 5,
    // Reconcile a Job when it changes, when its namespace starts or stops being active, and when a
    // pod changes that it controls or could adopt.
    wakes: &[
        on::<Job>(itself),
        namespaces::on_activity_change::<Job>(),
        on::<Pod>(controller_or_adopters::<Job>).if_any::<Job>(),
    ],
    reconcile,
};

const IDENTITY: &str = "job-controller";

/// Whether the Job's selector matches its own pod template. If not, the selector is invalid.
fn selects_its_template(job: &Job) -> bool {
    let template = job
        .spec
        .as_ref()
        .and_then(|spec| spec.template.metadata.as_ref());
    let labels = template.and_then(|meta| meta.labels.as_ref());
    job.selector()
        .matches(labels.unwrap_or(&Default::default()))
}

/// Whether a controller still tracks the Job's pod that has these labels, and so will remove its
/// finalizer. That may be this controller or the external one in `spec.managedBy`. The finalizer of
/// an untracked pod is removed by the controller in the module `untracked`.
pub(super) fn tracks(job: &Job, labels: &BTreeMap<String, String>) -> bool {
    if work::is_managed_elsewhere(job) {
        return true;
    }
    if conditions::is_finished(job) {
        return false;
    }
    // A terminating Job ignores the pods that it does not select, instead of disowning them. They
    // must count as untracked, or they would keep their finalizer for ever.
    job.metadata.deletion_timestamp.is_none()
        || (selects_its_template(job) && job.selector().matches(labels))
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(job) = cluster.get::<Job>(key)? else {
        return Ok(Plan::nothing());
    };
    if work::is_managed_elsewhere(&job) || conditions::is_finished(&job) {
        return Ok(Plan::nothing());
    }
    let selector = job.selector();
    if !selects_its_template(&job) {
        // Earlier versions of Caravel accepted a Job with an empty selector, which selects nothing.
        // The Job would disown each pod as soon as it had created it, and then create another.
        let message = "the selector is empty: create the Job again with one".to_owned();
        let event = EventRecord::warning(reference(&*job), IDENTITY, "InvalidSelector", message);
        return Ok(Plan::of(vec![Action::Emit(event)]));
    }
    // Adopt the matching orphans, and disown the pods that no longer match. Any such write ends
    // this reconcile.
    let candidates = adoption::candidates::<Pod, _>(cluster, &*job, &selector);
    let is_adoptable = |_: &Pod| true;
    let claimed = adoption::claim_with_finalizer(
        candidates,
        &*job,
        &selector,
        is_adoptable,
        Some(member::FINALIZER),
    );
    if !claimed.actions.is_empty() {
        return Ok(Plan::of(claimed.actions));
    }
    let is_deleting =
        job.metadata.deletion_timestamp.is_some() || !is_active(cluster, &key.namespace);
    let state = JobWithPods::new(&job, claimed.owned, is_deleting, context.now);
    Ok(advance(&state, context))
}

/// Plans the writes for a Job and its pods, in these steps:
///
/// 1. Count the pods that have succeeded or failed (`Tally`).
/// 2. Decide whether the Job has a result, and which pods to create or delete (`PodChanges`).
/// 3. Compute the new status, and find the pods to release.
/// 4. Put the writes in order: normally the pod changes, then the status, and then the releases.
fn advance(state: &JobWithPods<'_>, context: &ReconcileContext<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let tally = Tally::of(state);
    // `result` is the Job's success or failure, once the pods that still run can no longer change
    // it.
    let mut result = completion::decided_result(state, &tally, &mut plan);
    let pod_changes = match &result {
        // The Job needs no more pods, so delete those that are still active.
        Some(result) => PodChanges::stop(state, result.success),
        None if state.is_deleting => PodChanges::default(),
        None => manage::decide(state, &tally, &mut plan),
    };
    if result.is_none() && completion::is_complete(state, &tally, pod_changes.active(state)) {
        result = Some(JobResult::completed());
    }

    // Add the pods that were released earlier to the counters, and list the newly terminated ones.
    let mut status = tracking::count_released_pods(state);
    let to_release = tracking::track(&mut status, state, &tally, result.as_ref(), &pod_changes);
    // `context.last.refused` has the writes of the previous reconcile that were refused.
    let last_plan_failed = !context.last.refused.is_empty();
    pod_changes.set_pod_counts(state, last_plan_failed, &mut status);
    let mut events = Vec::new();
    match &result {
        Some(result) => {
            // `Complete` or `Failed` is set only once no pod is left to stop, release or count.
            let is_finished =
                to_release.is_empty() && pod_changes.is_empty() && tracking::is_idle(&status);
            events.extend(conditions::record_result(
                &mut status,
                result,
                is_finished,
                state,
            ));
        }
        None if !state.is_deleting => {
            events.extend(conditions::record_suspension(&mut status, state))
        }
        None => {}
    }
    let event_actions = events.into_iter().map(|(warning, reason, message)| {
        Action::Emit(EventRecord {
            warning,
            ..EventRecord::normal(reference(state.job), IDENTITY, &reason, message)
        })
    });

    let (deletions, creations) = pod_changes.actions(state);
    // The bookkeeping is the status, then the Events, and then the releases.
    let mut bookkeeping = Vec::new();
    if state.job.status.as_ref() != Some(&status) {
        bookkeeping.push(with_status(state.job, status));
    }
    bookkeeping.extend(event_actions);
    // A pod must keep its finalizer until the status lists it.
    bookkeeping.extend(to_release.iter().map(member::release));
    if last_plan_failed {
        // A failed write may fail again, and must not block the status. So the status goes first.
        // That is safe, because it then counts only the pod changes that have already happened.
        // A failure in an isolated group stops only that group, and not the whole plan.
        plan.isolate(bookkeeping);
        for group in deletions {
            plan.isolate(group);
        }
        plan.actions.extend(creations);
    } else {
        let changes = deletions.into_iter().flatten().chain(creations);
        plan.actions.extend(changes.chain(bookkeeping));
    }
    plan
}

fn with_status(job: &Job, status: JobStatus) -> Action {
    let mut job = job.clone();
    job.status = Some(status);
    Action::update_status(&job)
}

/// The Events for the creation and for the deletion of a pod.
fn pod_events(job: &Job) -> (WriteEvents, WriteEvents) {
    let write_events =
        |on_success: (&'static str, &str), on_failure: (&'static str, &str)| WriteEvents {
            about: reference(job),
            on_success: (on_success.0, on_success.1.to_owned()),
            on_failure: (on_failure.0, on_failure.1.to_owned()),
        };
    (
        write_events(
            ("SuccessfulCreate", "Created pod: {name}"),
            ("FailedCreate", "Error creating: {error}"),
        ),
        write_events(
            ("SuccessfulDelete", "Deleted pod: {name}"),
            ("FailedDelete", "Error deleting: {error}"),
        ),
    )
}

/// The pods that are neither terminated nor terminating.
fn active(pods: &[Outline<Pod>]) -> Vec<Outline<Pod>> {
    let active = pods.iter().filter(|pod| pods::is_active(pod));
    active.cloned().collect()
}

#[cfg(test)]
mod tests;
