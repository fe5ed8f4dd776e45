//! The Job controller: runs pods until enough have succeeded or too many have failed.
//!
//! Follows `pkg/controller/job`. A crash at any point neither loses a completion nor counts it
//! twice: a pod keeps a finalizer until the Job's status lists it (`uncountedTerminatedPods`, or
//! its index), and is counted once the finalizer is removed.

use std::collections::BTreeMap;

use caravel_api::ObjectName;
use caravel_store::Undecodable;
use k8s_openapi::api::batch::v1::{Job, JobStatus};
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::Cluster;
use crate::engine::action::{Action, Note, Plan, reference};
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::events::EventRecord;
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

use completion::End;
use manage::PodChanges;
use tally::Tally;
use work::Work;

pub const CONTROLLER: Controller = Controller {
    name: "job",
    identity: IDENTITY,
    workers: 5,
    wakes: &[
        on::<Job>(itself),
        namespaces::on_activity::<Job>(),
        on::<Pod>(controller_or_adopters::<Job>).if_any::<Job>(),
    ],
    reconcile,
};

const IDENTITY: &str = "job-controller";

fn selects_its_template(job: &Job) -> bool {
    let template = job
        .spec
        .as_ref()
        .and_then(|spec| spec.template.metadata.as_ref());
    let labels = template.and_then(|meta| meta.labels.as_ref());
    job.selector()
        .matches(labels.unwrap_or(&Default::default()))
}

/// Whether this Job's reconcile, or its external manager, will remove the finalizer of its pod with these labels. If
/// not, the controller in `untracked` removes it.
pub(super) fn tracks(job: &Job, labels: &BTreeMap<String, String>) -> bool {
    if work::is_managed_elsewhere(job) {
        return true;
    }
    if conditions::is_finished(job) {
        return false;
    }
    // A terminating Job neither counts nor releases a pod that it no longer selects, and neither does an invalid one.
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
        // An earlier release accepted such a Job. Each pod that it created would be released at once, and created
        // again.
        let message = "the selector is empty: create the Job again with one".to_owned();
        let event = EventRecord::warning(reference(&*job), IDENTITY, "InvalidSelector", message);
        return Ok(Plan::of(vec![Action::Emit(event)]));
    }
    let candidates = adoption::candidates::<Pod, _>(cluster, &*job, &selector);
    let claimed = adoption::claim_held(
        candidates,
        &*job,
        &selector,
        |_| true,
        Some(member::FINALIZER),
    );
    if !claimed.actions.is_empty() {
        return Ok(Plan::of(claimed.actions));
    }
    let is_deleting =
        job.metadata.deletion_timestamp.is_some() || !is_active(cluster, &key.namespace);
    let work = Work::new(&job, claimed.mine, is_deleting, context.now);
    Ok(advance(&work, context))
}

/// Plans one step of a Job: which pods to create and delete, which to count, and whether the Job has finished.
fn advance(work: &Work<'_>, context: &ReconcileContext<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let tally = Tally::of(work);
    let mut end = completion::reached(work, &tally, &mut plan);
    let pod_changes = match &end {
        Some(end) => PodChanges::stop(work, end.success),
        None if work.is_deleting => PodChanges::default(),
        None => manage::decide(work, &tally, &mut plan),
    };
    if end.is_none() && completion::is_complete(work, &tally, pod_changes.active(work)) {
        end = Some(End::completed());
    }
    let mut status = tracking::settled(work);
    let release = tracking::track(&mut status, work, &tally, end.as_ref(), &pod_changes);
    let refused = !context.last.refused.is_empty();
    pod_changes.count(work, refused, &mut status);
    let mut events = Vec::new();
    match &end {
        Some(end) => {
            let is_finished =
                release.is_empty() && pod_changes.is_idle() && tracking::is_idle(&status);
            events.extend(conditions::end(&mut status, end, is_finished, work));
        }
        None if !work.is_deleting => events.extend(conditions::suspend(&mut status, work)),
        None => {}
    }
    let emits = events.into_iter().map(|(warning, reason, message)| {
        Action::Emit(EventRecord {
            warning,
            ..EventRecord::normal(reference(work.job), IDENTITY, &reason, message)
        })
    });

    let (stops, starts) = pod_changes.actions(work);
    let mut accounting = Vec::new();
    if work.job.status.as_ref() != Some(&status) {
        accounting.push(with_status(work.job, status));
    }
    accounting.extend(emits);
    // Finalizers are removed after the status is written: a pod must keep its finalizer until the status lists it.
    accounting.extend(release.iter().map(member::release));
    if refused {
        // After a refusal, the status counts only the creations and deletions that have happened, so it can be written
        // first.
        plan.isolate(accounting);
        for stop in stops {
            plan.isolate(stop);
        }
        plan.actions.extend(starts);
    } else {
        let changes = stops.into_iter().flatten().chain(starts);
        plan.actions.extend(changes.chain(accounting));
    }
    plan
}

fn with_status(job: &Job, status: JobStatus) -> Action {
    let mut job = job.clone();
    job.status = Some(status);
    Action::update_status(&job)
}

/// The Events for the creation and for the deletion of a pod.
fn note(job: &Job) -> (Note, Note) {
    let note = |done: (&'static str, &str), failed: (&'static str, &str)| Note {
        about: reference(job),
        done: (done.0, done.1.to_owned()),
        failed: (failed.0, failed.1.to_owned()),
    };
    (
        note(
            ("SuccessfulCreate", "Created pod: {name}"),
            ("FailedCreate", "Error creating: {error}"),
        ),
        note(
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
