//! Keeps a ReplicationController's number of pods at `spec.replicas`.
//!
//! As in `pkg/controller/replication`, the object is converted to a ReplicaSet and reconciled by
//! the ReplicaSet controller's code.

use caravel_api::ObjectName;
use caravel_store::Undecodable;
use k8s_openapi::api::apps::v1::{
    ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus,
};
use k8s_openapi::api::core::v1::{
    Node, Pod, ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::query::namespaces;
use crate::workload::adoption::controller_or_adopters;
use crate::workload::replica_set;

pub const CONTROLLER: Controller = Controller {
    name: "replicationcontroller",
    identity: "replication-controller",
    workers: 5,
    // Each entry watches one kind, and maps a changed object to the ReplicationControllers to
    // reconcile.
    wakes: &[
        on::<ReplicationController>(itself),
        // A namespace was created or began to terminate.
        namespaces::on_activity_change::<ReplicationController>(),
        // A pod's owner, or those that may adopt it. Skipped while there is no
        // ReplicationController.
        on::<Pod>(controller_or_adopters::<ReplicationController>)
            .if_any::<ReplicationController>(),
        on::<Node>(replica_set::of_unreachable_node::<ReplicationController>),
    ],
    reconcile,
};

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(controller) = cluster.get::<ReplicationController>(key)? else {
        return Ok(Plan::nothing());
    };
    let set = as_set(&controller);
    // The closure turns the computed status into a write, unless the status is unchanged.
    replica_set::reconcile_pods(cluster, &*controller, &set, context, |status| {
        let status = Some(as_controller_status(status));
        (controller.status != status).then(|| {
            let mut controller = (*controller).clone();
            controller.status = status;
            Action::update_status(&controller)
        })
    })
}

/// Converts a ReplicationController to the equivalent ReplicaSet.
fn as_set(controller: &ReplicationController) -> ReplicaSet {
    let spec = controller.spec.clone().unwrap_or_default();
    let status = controller.status.clone().unwrap_or_default();
    let conditions = status.conditions.map(|conditions| {
        let converted = conditions.into_iter().map(|condition| ReplicaSetCondition {
            type_: Some(condition.type_),
            status: Some(condition.status),
            reason: condition.reason,
            message: condition.message,
            last_transition_time: condition.last_transition_time,
        });
        converted.collect()
    });
    ReplicaSet {
        metadata: controller.metadata.clone(),
        spec: ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: spec.replicas,
            selector: LabelSelector {
                match_labels: spec.selector,
                match_expressions: None,
            },
            template: spec.template,
        },
        status: Some(ReplicaSetStatus {
            conditions,
            ..ReplicaSetStatus::default()
        }),
    }
}

fn as_controller_status(status: ReplicaSetStatus) -> ReplicationControllerStatus {
    let conditions = status.conditions.map(|conditions| {
        let converted = conditions
            .into_iter()
            .map(|condition| ReplicationControllerCondition {
                type_: condition.type_.unwrap_or_default(),
                status: condition.status.unwrap_or_default(),
                reason: condition.reason,
                message: condition.message,
                last_transition_time: condition.last_transition_time,
            });
        converted.collect()
    });
    ReplicationControllerStatus {
        available_replicas: status.available_replicas,
        conditions,
        fully_labeled_replicas: status.fully_labeled_replicas,
        observed_generation: status.observed_generation,
        ready_replicas: status.ready_replicas,
        replicas: status.replicas,
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn pods_are_created_and_adopted() {
        let controller = "
{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}
---
apiVersion: v1
kind: ReplicationController
metadata: {name: web, namespace: a, uid: r, generation: 1}
spec: {replicas: 2, selector: {app: web}, template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: i}]}}}
";
        let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: a, uid: p, labels: {app: web}}, spec: {containers: []}}";
        let created =
            "create pod a/web-*\ncreate pod a/web-*\nstatus replicationcontroller a/web\n";
        for (objects, expected) in [
            (vec![controller], created),
            (vec![controller, pod], "update pod a/p\n"),
        ] {
            assert_eq!(plan(&super::CONTROLLER, "a/web", &objects).await, expected);
        }
    }
}
