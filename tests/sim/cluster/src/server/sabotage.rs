//! Deliberate defects in the controllers' writes. Each defect shows that the simulation detects a
//! violation of one invariant. The defects for `Durability` and `NeedlessFencing` are in the nodes'
//! setup instead.

use std::time::Duration;

use caravel_api::ApiError;
use caravel_controllers::Payload::Json;
use caravel_controllers::{Action, Deletion};
use serde_json::json;

use crate::cluster::world::World;
use crate::invariants::objects::{Object, number, text};
use crate::story::Invariant;

/// Corrupts or refuses the write `action`, so as to violate `invariant`. `identity` is the name of
/// the controller that makes the write.
#[expect(clippy::too_many_lines, reason = "one arm for each invariant")]
pub async fn corrupt(
    world: &World,
    invariant: Invariant,
    identity: &str,
    action: &mut Action,
) -> Result<(), ApiError> {
    use Action::{Bind, Create, Delete, Update, UpdateStatus};
    let controller = identity.trim_end_matches("-controller");
    // Convert a typed object to JSON, so that the arms below can edit it.
    if let Create { object, .. } | Update { object, .. } | UpdateStatus { object, .. } = action {
        *object = Json(object.to_value());
    }
    match (invariant, controller, &mut *action) {
        // A rollout removes all pods of the old ReplicaSet at once.
        (
            Invariant::Rollout,
            "deployment",
            Update {
                object: Json(object),
                ..
            },
        ) if object["kind"] == "ReplicaSet"
            && number(&object["spec"]["replicas"]) < number(&object["status"]["replicas"]) =>
        {
            object["spec"]["replicas"] = 0.into();
        }
        // A new ReplicaSet starts with more pods than `maxSurge` allows.
        (
            Invariant::Surge,
            "deployment",
            Create {
                object: Json(object),
                ..
            },
        ) if object["kind"] == "ReplicaSet" => {
            object["spec"]["replicas"] = 9.into();
        }
        // A PodDisruptionBudget allows too many evictions.
        (
            Invariant::Drain,
            "disruption",
            UpdateStatus {
                object: Json(object),
                ..
            },
        ) => {
            object["status"]["disruptionsAllowed"] = 9.into();
        }
        // Pods are deleted by force, so a StatefulSet's pod can run twice.
        (Invariant::Identity, _, Delete { how, .. }) => how.grace_seconds = Some(0),
        // A Job counts each success twice.
        (
            Invariant::JobCount,
            "job",
            UpdateStatus {
                object: Json(object),
                ..
            },
        ) => {
            object["status"]["succeeded"] = (2 * number(&object["status"]["succeeded"])).into();
        }
        // A pod is reported as failed while its containers run.
        (
            Invariant::Lifecycle,
            "taint-eviction",
            UpdateStatus {
                object: Json(object),
                ..
            },
        ) => object["status"]["phase"] = "Failed".into(),
        // Pods with the same host port are bound to one node.
        (Invariant::Exclusive, _, Bind { node, .. }) => *node = "node-1".into(),
        // A ResourceQuota forgets its pods, and so admits too many.
        (
            Invariant::Quota,
            "resourcequota",
            UpdateStatus {
                object: Json(object),
                ..
            },
        ) => {
            object["status"]["used"]["pods"] = "0".into();
        }
        // A pod is deleted without waiting for its toleration to expire.
        (
            Invariant::Eviction,
            "taint-eviction",
            UpdateStatus {
                resource_type,
                name,
                object: Json(object),
            },
        ) => {
            let uid = text(&object["metadata"]["uid"]).into();
            *action = Delete {
                resource_type: resource_type.clone(),
                name: name.clone(),
                how: Deletion {
                    uid,
                    ..Deletion::default()
                },
                events: None,
            };
        }
        // A volume that is meant for one node can be mounted on two.
        (
            Invariant::SingleWriter,
            _,
            Create {
                object: Json(object),
                ..
            },
        ) if object["kind"] == "PersistentVolume" => {
            object["spec"]["accessModes"] = json!(["ReadWriteOnce", "ReadWriteMany"]);
        }
        // When a node's Lease expires, the leader fences every pod, which means that it treats the
        // pod as stopped. It should fence only the pods that have opted in.
        (
            Invariant::Bystander,
            "fencing",
            Update {
                object: Json(object),
                ..
            },
        ) if object["kind"] == "Lease" => {
            let state = world.lock();
            let pods = Vec::from_iter(state.objects.list("Pod").map(Object::uid));
            object["metadata"]["annotations"]["caravel.io/fencing-revocation"] =
                json!({ "pods": pods }).to_string().into();
        }
        // Pods are never created, volumes never detached, or garbage never collected.
        (Invariant::Convergence, "replicaset", Create { .. })
        | (Invariant::Failover, "attachdetach", Delete { .. })
        | (Invariant::Leak, "generic-garbage-collector", Delete { .. }) => {
            return Err(ApiError::internal("sabotaged"));
        }
        // The status changes with every write, so the controller never stops writing.
        (
            Invariant::Quiet,
            "disruption",
            UpdateStatus {
                object: Json(object),
                ..
            },
        ) => {
            tokio::time::sleep(Duration::from_secs(10)).await;
            object["status"]["expectedPods"] = rand::random::<u16>().into();
        }
        (Invariant::Panic, _, Bind { .. }) => panic!("sabotaged"),
        _ => {}
    }
    Ok(())
}
