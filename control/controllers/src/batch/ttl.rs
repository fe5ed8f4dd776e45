//! Deletes a finished Job once its `ttlSecondsAfterFinished` has expired.
//!
//! Follows `pkg/controller/ttlafterfinished`. The deletion is in the foreground, so the Job remains until its pods are
//! gone.

use caravel_api::{Kind, ObjectMetaExt, ObjectName, Uid, time};
use caravel_store::Undecodable;
use k8s_openapi::api::batch::v1::Job;

use super::job::conditions;
use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Deletion, Plan, Propagation};

pub const CONTROLLER: Controller = Controller {
    name: "ttl-after-finished",
    identity: "ttl-after-finished-controller",
    workers: 5,
    // A change of a Job queues that same Job.
    wakes: &[on::<Job>(itself)],
    reconcile,
};

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    let Some(job) = cluster.get::<Job>(key)? else {
        return Ok(plan);
    };
    if job.metadata.deletion_timestamp.is_some() {
        return Ok(plan);
    }
    let seconds = job
        .spec
        .as_ref()
        .and_then(|spec| spec.ttl_seconds_after_finished);
    let finished_at =
        conditions::finished(&job).and_then(|condition| condition.last_transition_time.as_ref());
    let (Some(seconds), Some(finished_at)) = (seconds, finished_at) else {
        return Ok(plan);
    };
    let expires = time::after(finished_at.0, i64::from(seconds));
    if expires > context.now {
        plan.again(expires);
        return Ok(plan);
    }
    plan.push(Action::Delete {
        resource_type: Job::resource_type().into(),
        name: key.clone(),
        how: Deletion {
            uid: Uid::from(job.metadata.uid()),
            propagation: Some(Propagation::Foreground),
            // The revision is a precondition, because the TTL may have been extended meanwhile.
            revision: cluster
                .entry(&Job::resource_type().key(&key.namespace, &key.name))
                .map(|entry| entry.revision),
            ..Deletion::default()
        },
        events: None,
    });
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn finished_jobs_are_deleted_when_their_ttl_expires() {
        // Each case has the TTL field, the Job's condition, and the expected write or requeue. The
        // condition was set 60 seconds ago.
        for (ttl, kind, expected) in [
            (
                "ttlSecondsAfterFinished: 30, ",
                "Complete",
                "delete job a/j foreground\n",
            ),
            (
                "ttlSecondsAfterFinished: 90, ",
                "Failed",
                "again at 2026-01-01T00:01:30Z\n",
            ),
            // A Job with this condition has not finished yet.
            ("ttlSecondsAfterFinished: 0, ", "FailureTarget", ""),
            ("", "Complete", ""),
        ] {
            let job = format!(
                "{{apiVersion: batch/v1, kind: Job, metadata: {{name: j, namespace: a, uid: j}}, spec: {{{ttl}template: {{}}}}, \
                 status: {{conditions: [{{type: {kind}, status: 'True', lastTransitionTime: 2026-01-01T00:00:00Z}}]}}}}"
            );
            assert_eq!(plan(&super::CONTROLLER, "a/j", &[job]).await, expected);
        }
    }
}
