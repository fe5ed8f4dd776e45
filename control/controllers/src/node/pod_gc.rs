//! Force-deletes pods that no kubelet will ever finish: those whose node no longer exists,
//! terminating ones on an out-of-service node, and terminating ones that were never scheduled.
//!
//! Follows `pkg/controller/podgc`, including its *quarantine*: the pods of a missing node are kept
//! for 40 s, in which the node may register again.

use std::sync::Arc;

use caravel_api::{Kind, ObjectMetaExt, ObjectName, time};
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Deletion, Plan, name_of};
use crate::workload::pods;
use caravel_pod::status::disrupted;

pub const CONTROLLER: Controller = Controller {
    name: "pod-gc",
    identity: "pod-garbage-collector",
    workers: 2,
    // Each handler maps a changed object to the pods to reconcile.
    wakes: &[on::<Pod>(candidate), on::<Node>(pods_of_lost_node)],
    reconcile,
};

const QUARANTINE_SECONDS: i64 = 40;

/// Enqueues a pod that is terminating, or whose node does not exist.
fn candidate(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    let is_candidate = match &meta.node {
        Some(node) => is_missing(changed.cluster, node) || meta.is_terminating(),
        None => meta.is_terminating(),
    };
    if is_candidate && !changed.deleted {
        itself(changed)
    } else {
        Vec::new()
    }
}

fn is_missing(cluster: &Cluster, node: &str) -> bool {
    cluster
        .entry(&Node::resource_type().key("", node))
        .is_none()
}

/// Enqueues the pods of a node that was deleted or is out of service.
fn pods_of_lost_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    let is_lost = changed.deleted
        || changed
            .entry
            .decode()
            .is_ok_and(|node| is_out_of_service(&node));
    if !is_lost {
        return Vec::new();
    }
    let pods = super::pods_on(changed.cluster, &changed.meta().name);
    pods.map(|pod| pod.key.object()).collect()
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(entry) = cluster.entry(&Pod::resource_type().key(&key.namespace, &key.name)) else {
        return Ok(Plan::nothing());
    };
    let pod = entry.decode::<Pod>()?;
    let node = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.node_name.as_deref())
        .filter(|node| !node.is_empty());
    let mut plan = Plan::nothing();
    match node {
        None if pod.metadata.deletion_timestamp.is_some() => {
            fail_and_delete(&entry, &pod, &mut plan)
        }
        Some(node) if is_missing(cluster, node) => {
            // The node's agent may still run the pod, and be about to register again. So wait out
            // the quarantine, which a timer with the node's name measures.
            let waited = context
                .last
                .timer_elapsed
                .get(node)
                .map_or(0, |waited| waited.as_secs() as i64);
            plan.running_timers.insert(node.to_owned());
            if waited < QUARANTINE_SECONDS {
                plan.again(time::after(context.now, QUARANTINE_SECONDS - waited));
                return Ok(plan);
            }
            let message = "PodGC: node no longer exists";
            // `disrupted` adds the condition DisruptionTarget.
            let pod = disrupted(&pod, "DeletionByPodGC", message, context.now);
            fail_and_delete(&entry, &pod, &mut plan);
        }
        Some(node)
            if pod.metadata.deletion_timestamp.is_some()
                && cluster
                    .get(&ObjectName::cluster(node))?
                    .is_some_and(|node| is_out_of_service(&node)) =>
        {
            fail_and_delete(&entry, &pod, &mut plan);
        }
        _ => {}
    }
    Ok(plan)
}

/// Sets the phase Failed, and force-deletes the pod. The phase is needed because a Job keeps its
/// finalizer on a pod until the pod has a terminal phase, and no node will set one.
pub(super) fn fail_and_delete(entry: &Arc<Entry>, pod: &Pod, plan: &mut Plan) {
    if !pods::is_terminal(pod) {
        let mut status = pod.status.clone().unwrap_or_default();
        status.phase = Some("Failed".to_owned());
        plan.push(Action::update_stored_status(entry.clone(), Some(status)));
    }
    plan.push(force_delete(pod));
}

/// Whether the node is not ready and has the `out-of-service` taint, by which an administrator
/// confirms that the node is shut down.
fn is_out_of_service(node: &Node) -> bool {
    let mut taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == "node.kubernetes.io/out-of-service")
        && !caravel_net::node::is_ready(node)
}

/// Deletes the pod without a grace period, since no kubelet will terminate it gracefully.
fn force_delete(pod: &Pod) -> Action {
    let uid = caravel_api::Uid::from(pod.metadata.uid());
    Action::Delete {
        resource_type: Pod::resource_type().into(),
        name: name_of(pod),
        how: Deletion {
            uid,
            grace_seconds: Some(0),
            ..Deletion::default()
        },
        events: None,
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::plan_after_waiting;

    #[tokio::test]
    async fn pods_without_a_working_node_are_removed() {
        let node = "{apiVersion: v1, kind: Node, metadata: {name: n, uid: n}}".to_owned();
        let pod = |spec: &str, meta: &str| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, uid: p{meta}}}, spec: {{containers: []{spec}}}, status: {{phase: Running}}}}"
            )
        };
        let deleted = ", deletionTimestamp: 2026-01-01T00:00:00Z";
        let out_of_service = "{apiVersion: v1, kind: Node, metadata: {name: n}, spec: {taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]}}";
        // The node has been missing for 5 s at 00:01:00, so 35 s of the quarantine remain.
        let early =
            plan_after_waiting(5, &super::CONTROLLER, "a/p", &[pod(", nodeName: n", "")]).await;
        assert_eq!(early, "again at 2026-01-01T00:01:35Z\n");
        for (objects, expected) in [
            // The node works, so its kubelet finishes the pod.
            (vec![node.clone(), pod(", nodeName: n", "")], ""),
            (vec![node, pod(", nodeName: n", deleted)], ""),
            // The node does not exist.
            (
                vec![pod(", nodeName: n", "")],
                "status pod a/p\ndelete pod a/p\n",
            ),
            // On an out-of-service node, only a terminating pod is removed.
            (
                vec![out_of_service.to_owned(), pod(", nodeName: n", deleted)],
                "status pod a/p\ndelete pod a/p\n",
            ),
            (
                vec![out_of_service.to_owned(), pod(", nodeName: n", "")],
                "",
            ),
            // An unscheduled pod is removed only if it is terminating.
            (vec![pod("", "")], ""),
            (vec![pod("", deleted)], "status pod a/p\ndelete pod a/p\n"),
            // A terminal phase is kept.
            (
                vec![pod("", deleted).replace("Running", "Succeeded")],
                "delete pod a/p\n",
            ),
        ] {
            assert_eq!(
                plan_after_waiting(40, &super::CONTROLLER, "a/p", &objects).await,
                expected
            );
        }
    }
}
