//! Removes the finalizer `batch.kubernetes.io/job-tracking` from pods that no Job will count,
//! because the Job was deleted, no longer owns them, or has finished.
//!
//! Follows `syncOrphanPod` of `pkg/controller/job/job_controller.go`.

use caravel_api::{Kind, ObjectName};
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;

use super::job::{self, conditions, member};
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::Plan;
use crate::query::outline::Outline;
use crate::query::ownership::OwnerId;
use crate::workload::adoption::controller_of;

pub const CONTROLLER: Controller = Controller {
    name: "job-orphan-pod",
    identity: "job-controller",
    workers: 2,
    wakes: &[on::<Pod>(without_job), on::<Job>(pods_of_finished_job)],
    reconcile,
};

fn has_finalizer(entry: &Entry) -> bool {
    let mut finalizers = entry.meta.finalizers.iter();
    finalizers.any(|name| name == member::FINALIZER)
}

/// Enqueues a changed pod that has the finalizer, unless a Job will still count it.
fn without_job(changed: &Changed<'_>) -> Vec<ObjectName> {
    if changed.deleted || !has_finalizer(changed.entry) {
        return Vec::new();
    }
    let has_job = changed.meta().controller().is_some_and(|owner| {
        let job_key = Job::resource_type().key(&changed.meta().namespace, &owner.name);
        let job_entry = changed.cluster.entry(&job_key);
        job_entry
            .filter(|entry| entry.meta.uid == owner.uid)
            .and_then(|entry| entry.decode::<Job>().ok())
            .is_some_and(|job| job::tracks(&job, &changed.meta().labels))
    });
    if has_job { Vec::new() } else { itself(changed) }
}

/// When a Job finishes or is deleted, enqueues those of its pods that have the finalizer.
fn pods_of_finished_job(changed: &Changed<'_>) -> Vec<ObjectName> {
    let is_finished = || {
        let job = changed.entry.decode::<Job>();
        job.is_ok_and(|job| conditions::is_finished(&job))
    };
    if !changed.deleted && !changed.meta().is_terminating() && !is_finished() {
        return Vec::new();
    }
    let pods = OwnerId::of(changed.meta()).entries::<Pod>(changed.cluster);
    pods.filter(|entry| has_finalizer(entry))
        .map(|entry| ObjectName::new(entry.meta.namespace.clone(), entry.meta.name.clone()))
        .collect()
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(entry) = cluster.entry(&Pod::resource_type().key(&key.namespace, &key.name)) else {
        return Ok(Plan::nothing());
    };
    // An outline is the pod decoded without its large fields.
    let pod = Outline::<Pod>::of(&entry)?;
    if let Some(owner) = controller_of(&pod.metadata) {
        if owner.kind != Job::resource_type().kind
            || owner.api_version != Job::resource_type().api_version()
        {
            return Ok(Plan::nothing());
        }
        let job =
            cluster.get::<Job>(&ObjectName::new(key.namespace.clone(), owner.name.clone()))?;
        // If the Job still tracks the pod, the Job's own controller will remove the finalizer.
        if let Some(job) = job.filter(|job| job.metadata.uid.as_ref() == Some(&owner.uid))
            && job::tracks(
                &job,
                pod.metadata.labels.as_ref().unwrap_or(&Default::default()),
            )
        {
            return Ok(Plan::nothing());
        }
    }
    if !member::has_finalizer(&pod) {
        return Ok(Plan::nothing());
    }
    let remove_finalizer = member::release(&pod);
    Ok(Plan::of(vec![remove_finalizer]))
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn pods_that_no_job_counts_lose_their_finalizer() {
        let pod = |finalizer: &str, owner: &str| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, uid: p, finalizers: [{finalizer}], ownerReferences: [{owner}]}}, spec: {{containers: []}}}}"
            )
        };
        let job = |conditions: &str| {
            format!(
                "{{apiVersion: batch/v1, kind: Job, metadata: {{name: j, namespace: a, uid: j}}, spec: {{template: {{}}}}, status: {{conditions: [{conditions}]}}}}"
            )
        };
        let tracking = "batch.kubernetes.io/job-tracking";
        let owner_reference =
            "{apiVersion: batch/v1, kind: Job, name: j, uid: j, controller: true}";
        let other_jobs_reference = owner_reference.replace("uid: j", "uid: i");
        let finalizer_removed = "update pod a/p\n";
        for (objects, expected) in [
            (vec![pod(tracking, owner_reference), job("")], ""),
            (
                vec![
                    pod(tracking, owner_reference),
                    job("{type: Complete, status: 'True'}"),
                ],
                finalizer_removed,
            ),
            (vec![pod(tracking, owner_reference)], finalizer_removed),
            // The Job is terminating and does not select the pod, so it will never count the pod.
            (
                vec![
                    pod(tracking, owner_reference),
                    job("").replace("uid: j", "uid: j, deletionTimestamp: 2026-01-01T00:00:00Z"),
                ],
                finalizer_removed,
            ),
            // The owner was an earlier Job of the same name.
            (
                vec![pod(tracking, &other_jobs_reference), job("")],
                finalizer_removed,
            ),
            (vec![pod(tracking, "")], finalizer_removed),
            // Other finalizers stay.
            (vec![pod("mine.example.com/x", "")], ""),
            // The owner is a kind of another API group.
            (
                vec![pod(
                    tracking,
                    &owner_reference.replace("batch/v1", "e.com/v1"),
                )],
                "",
            ),
        ] {
            assert_eq!(
                plan(&super::CONTROLLER, "a/p", &objects).await,
                expected,
                "{objects:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_pod_that_appears_after_its_job_has_finished_is_reconciled() {
        use caravel_api::Kind;

        let objects = [
            "{apiVersion: batch/v1, kind: Job, metadata: {name: j, namespace: a, uid: j}, spec: {template: {}}, status: {conditions: [{type: Failed, status: 'True'}]}}",
            "{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: a, uid: p, finalizers: [batch.kubernetes.io/job-tracking], ownerReferences: [{apiVersion: batch/v1, kind: Job, name: j, uid: j, controller: true}]}}",
        ];
        let cluster = crate::testing::cluster(&objects).await.0.snapshot();
        let changed = super::Changed {
            entry: &cluster
                .entry(&super::Pod::resource_type().key("a", "p"))
                .unwrap(),
            previous: None,
            deleted: false,
            cluster: &cluster.clone().into(),
        };
        assert_eq!(super::without_job(&changed), [changed.name()]);
    }
}
