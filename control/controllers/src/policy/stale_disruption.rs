//! Resets the condition `DisruptionTarget` of a pod that was not deleted after all, for example
//! because the leader failed between setting the condition and deleting the pod. Without the reset,
//! a Job whose `podFailurePolicy` ignores disruptions would also ignore a later, unrelated failure
//! of that pod.
//!
//! Follows `syncStalePodDisruption` of `pkg/controller/disruption`.

use caravel_api::{ObjectMetaExt, ObjectName, time};
use caravel_pod::status::{condition, is_active};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{Pod, PodCondition};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::query::mentions;

pub const CONTROLLER: Controller = Controller {
    name: "stale-disruption",
    identity: "disruption-controller",
    workers: 1,
    wakes: &[on::<Pod>(if_targeted)],
    reconcile,
};

const TARGET: &str = "DisruptionTarget";
const STALE_SECONDS: i64 = 120;

/// Enqueues the changed pod if it has the condition. A text search for the condition's name comes
/// first, so that most pods need not be decoded.
fn if_targeted(changed: &Changed<'_>) -> Vec<ObjectName> {
    if mentions::word(changed.entry, TARGET)
        && changed
            .entry
            .decode::<Pod>()
            .is_ok_and(|pod| condition(&pod, TARGET).is_some())
    {
        itself(changed)
    } else {
        Vec::new()
    }
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    let Some(pod) = cluster.get::<Pod>(key)?.filter(|pod| is_active(pod)) else {
        return Ok(plan);
    };
    // A kubelet terminates a pod without deleting it, so a condition that a kubelet has set is not
    // stale.
    let may_be_stale = condition(&pod, TARGET).is_some_and(|target| {
        target.status == "True" && target.reason.as_deref() != Some("TerminationByKubelet")
    });
    if !may_be_stale {
        return Ok(plan);
    }
    // A timer with the pod's UID as its name measures how long this controller has seen the
    // condition.
    let uid = pod.metadata.uid().to_owned();
    let waited = context
        .last
        .timer_elapsed
        .get(&uid)
        .map_or(0, |waited| waited.as_secs() as i64);
    plan.running_timers.insert(uid);
    if waited < STALE_SECONDS {
        plan.again(time::after(context.now, STALE_SECONDS - waited));
        return Ok(plan);
    }
    let mut pod = (*pod).clone();
    let conditions = pod
        .status
        .iter_mut()
        .flat_map(|status| status.conditions.iter_mut().flatten());
    for target in conditions.filter(|condition| condition.type_ == TARGET) {
        *target = PodCondition {
            type_: TARGET.to_owned(),
            status: "False".to_owned(),
            observed_generation: pod.metadata.generation,
            last_transition_time: Some(time::time(context.now)),
            ..PodCondition::default()
        };
    }
    plan.push(Action::update_status(&pod));
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use crate::testing::plan_after_waiting;

    const POD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: a, uid: p}, spec: {containers: []},
        status: {phase: Running, conditions: [{type: DisruptionTarget, status: 'True', reason: PreemptionByScheduler}]}}";

    #[tokio::test]
    async fn the_condition_of_a_surviving_pod_is_reset_after_two_minutes() {
        // Each case has the seconds since the controller first saw the condition, a text
        // replacement in `POD`, and the expected write or requeue.
        for (seconds, (from, to), expected) in [
            (119, ("", ""), "again at 2026-01-01T00:01:01Z\n"),
            (120, ("", ""), "status pod a/p\n"),
            (120, ("'True'", "'False'"), ""),
            (120, ("Running", "Failed"), ""),
            (120, ("PreemptionByScheduler", "TerminationByKubelet"), ""),
            (
                120,
                ("uid: p", "uid: p, deletionTimestamp: 2026-01-01T00:00:00Z"),
                "",
            ),
        ] {
            let got =
                plan_after_waiting(seconds, &super::CONTROLLER, "a/p", &[POD.replace(from, to)])
                    .await;
            assert_eq!(got, expected, "{seconds} {to}");
        }
    }
}
