//! Decides the next step of an *operation* on a local volume (a backup, verification, listing,
//! restore or move) from its phase and the cluster's state.
//!
//! A restore or a move writes a copy of the data on the destination node, `operation.node`, and
//! then switches the volume to that copy. The columns are the phases, and the cells are the steps:
//!
//! ```text
//!           Running    Stopping  Copying   Switching  Cleaning
//! move      CheckMove  StopPods  Transfer  Switch     Finish
//! restore   Restore    StopPods  -         Switch     Finish
//! ```

use std::sync::Arc;

use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY, annotation, volume_class};
use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_backup::operation::{Operation, Phase, Request};
use caravel_controllers::cluster::Cluster;
use caravel_controllers::query::outline::{Outline, outlines};
use caravel_controllers::storage::indexes::{claim_name, pods_of};
use caravel_controllers::storage::local_path::{self, Fit, Ledger, ON_NODE};
use caravel_controllers::workload::pods::is_terminal;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;

#[derive(Default)]
pub(super) struct Observed {
    /// The node that has the volume now.
    pub node: String,
    pub is_node_ready: bool,
    /// The reason to refuse the operation, if there is one.
    pub refusal: Option<&'static str>,
    /// The claim's pods that have a node and have not finished. An `Outline` is an object without
    /// its large fields.
    pub pods: Vec<Outline<Pod>>,
}

/// The next step. `Verify` and `Restore` name a backup, and `WaitForPod` names a pod.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Backup,
    Verify(Option<String>),
    List,
    Restore(String),
    CheckMove,
    StopPods { then: Phase },
    WaitForPod(String),
    Transfer,
    Switch,
    Finish { deletes_source: bool },
    Refuse(&'static str),
}

pub(super) fn next(operation: &Operation, observed: &Observed) -> Step {
    let is_move = operation.request == Request::Move;
    // In `Cleaning` the volume already uses the copy, so it is too late to refuse the operation. A
    // restore keeps the old data. A move deletes it, if the volume really is on the destination.
    if operation.phase == Phase::Cleaning {
        return Step::Finish {
            deletes_source: is_move && observed.node == operation.node,
        };
    }
    if let Some(why) = observed.refusal {
        return Step::Refuse(why);
    }
    // A restore does not read the old data, so it does not wait for the pods of a node that is not
    // ready.
    let waits_for_pods = is_move || observed.is_node_ready;
    let terminating_pod = if waits_for_pods {
        find_terminating_pod(observed)
    } else {
        None
    };
    match (operation.phase, &operation.request, terminating_pod) {
        // These three operations have only one step.
        (_, Request::Backup, _) => Step::Backup,
        (_, Request::List, _) => Step::List,
        (_, Request::Verify { backup }, _) => Step::Verify(backup.clone()),
        // The remaining arms follow the table at the top of this file.
        (_, Request::Move, _) if observed.node == operation.node => {
            Step::Refuse("the volume is already on that node")
        }
        (Phase::Running, Request::Move, _) if !observed.is_node_ready => {
            Step::Refuse("the volume's node is not ready: wait for it, or restore a backup")
        }
        (Phase::Running, Request::Move, _) => Step::CheckMove,
        (Phase::Running, Request::Restore { backup }, _) => Step::Restore(backup.clone()),
        (Phase::Stopping, Request::Move, _) => Step::StopPods {
            then: Phase::Copying,
        },
        // A restore has already written its copy, so it skips `Copying`.
        (Phase::Stopping, ..) => Step::StopPods {
            then: Phase::Switching,
        },
        // Neither copy nor switch while a pod may still write to the volume.
        (.., Some(pod)) => Step::WaitForPod(pod.metadata.name().to_owned()),
        (Phase::Copying, ..) => Step::Transfer,
        _ => Step::Switch,
    }
}

/// Finds a terminating pod on the volume's node, which may still write to the volume. Any other pod
/// was created after the phase `Stopping`, and cannot mount the volume before the switch.
fn find_terminating_pod(observed: &Observed) -> Option<&Outline<Pod>> {
    observed
        .pods
        .iter()
        .find(|pod| pod.metadata.deletion_timestamp.is_some() && node_of(pod) == observed.node)
}

pub(super) fn observe(
    cluster: &Cluster,
    volume: &PersistentVolume,
    operation: &Operation,
) -> Observed {
    let node = annotation(&volume.metadata, ON_NODE).unwrap_or_default();
    let claim_exists = claim_of(cluster, volume).is_some();
    let claim = if claim_exists {
        claim_name(volume)
    } else {
        None
    };
    let pods = claim
        .iter()
        .flat_map(|claim| outlines::<Pod, _>(pods_of(cluster, claim)));
    Observed {
        node: node.to_owned(),
        is_node_ready: is_ready(cluster, node),
        refusal: check_preconditions(cluster, volume, operation, node).err(),
        pods: pods
            .filter(|pod| !node_of(pod).is_empty() && !is_terminal(pod))
            .collect(),
    }
}

/// Fails with the reason to refuse the operation. `source` is the node that has the volume now.
fn check_preconditions(
    cluster: &Cluster,
    volume: &PersistentVolume,
    operation: &Operation,
    source: &str,
) -> Result<(), &'static str> {
    let claim = claim_of(cluster, volume).ok_or("the volume is not a bound local-path volume")?;
    let deletes_pods = matches!(operation.request, Request::Move | Request::Restore { .. });
    if deletes_pods && dies_with_pod(&claim) {
        return Err(
            "the claim is being deleted or belongs to a pod, so stopping its pods would delete the data",
        );
    }
    let target = cluster.get::<Node>(&ObjectName::cluster(operation.node.as_str()));
    let target = target.ok().flatten().ok_or("the node does not exist")?;
    // Before the volume's data goes to another node, check that the StorageClass allows that node
    // and that the volume fits there. Later phases do not repeat these checks.
    let is_choosing_new_node = operation.phase == Phase::Running
        && !matches!(operation.request, Request::List | Request::Verify { .. })
        && operation.node != source;
    if is_choosing_new_node
        && let Ok(Some(class)) =
            cluster.get::<StorageClass>(&ObjectName::cluster(volume_class(volume)))
    {
        if !local_path::allowed(&class, &target.metadata.labels.clone().unwrap_or_default()) {
            return Err("the class's allowedTopologies exclude that node");
        }
        // The size does not matter if the class allows overcommitting the disk.
        let request = local_path::Request::of(&claim, &class).filter(|request| !request.overcommit);
        if let Some(request) = request {
            // The ledger sums up the sizes of the volumes and the pending claims on each node.
            let ledger = Ledger::read(cluster, |_pending_claim| true);
            if ledger.fit(&operation.node, &request) == Fit::Overcommitted {
                return Err("the volumes on that node would add up to more than its disk");
            }
        }
    }
    Ok(())
}

/// Whether deleting the claim's pods would remove the claim. A terminating claim is kept only while
/// a pod uses it, and a claim that a pod owns is garbage-collected with that pod.
fn dies_with_pod(claim: &PersistentVolumeClaim) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    claim.metadata.deletion_timestamp.is_some() || owners.any(|owner| owner.kind == "Pod")
}

/// The claim of a local-path volume, if it still exists.
pub(super) fn claim_of(
    cluster: &Cluster,
    volume: &PersistentVolume,
) -> Option<Arc<PersistentVolumeClaim>> {
    let spec = volume.spec.as_ref()?;
    let Ok(Some(claim)) = cluster.get::<PersistentVolumeClaim>(&claim_name(volume)?) else {
        return None;
    };
    let is_local =
        spec.local.is_some() && annotation(&volume.metadata, PROVISIONED_BY) == Some(LOCAL_PATH);
    // A claim that was deleted and created again has the same name, but another UID.
    let is_bound_claim = claim.metadata.uid == spec.claim_ref.as_ref()?.uid;
    (is_local && is_bound_claim).then_some(claim)
}

pub(super) fn is_ready(cluster: &Cluster, node: &str) -> bool {
    matches!(cluster.get::<Node>(&ObjectName::cluster(node)), Ok(Some(node)) if caravel_net::node::is_ready(&node))
}

pub(super) fn node_of(pod: &Pod) -> &str {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.node_name.as_deref())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_of_a_move_and_a_restore() {
        use Phase::{Cleaning, Copying, Running, Stopping, Switching};
        let restore = &Request::Restore { backup: "1".into() };
        let moving = &Request::Move;
        let pod = serde_json::json!({"metadata": {"name": "p", "deletionTimestamp": "2027-01-01T00:00:00Z"}, "spec": {"nodeName": "a", "containers": []}});
        // The volume is on node a, and the destination is node b. The words of `facts` change that
        // state: "dead" makes the volume's node not ready, "switched" puts the volume on b,
        // "unbound" removes its claim, and "terminating" adds a terminating pod.
        for (request, phase, facts, expected) in [
            (moving, Running, "", "CheckMove"),
            (moving, Running, "dead", "Refuse"),
            (moving, Running, "switched", "Refuse"),
            (moving, Stopping, "", "StopPods { then: Copying }"),
            (moving, Copying, "terminating dead", "WaitForPod"),
            (moving, Copying, "", "Transfer"),
            (moving, Switching, "unbound", "Refuse"),
            (moving, Switching, "", "Switch"),
            (
                moving,
                Cleaning,
                "switched unbound",
                "Finish { deletes_source: true }",
            ),
            (moving, Cleaning, "", "Finish { deletes_source: false }"),
            (restore, Running, "dead", "Restore"),
            (restore, Stopping, "", "StopPods { then: Switching }"),
            (restore, Switching, "terminating", "WaitForPod"),
            (restore, Switching, "terminating dead", "Switch"),
            (
                restore,
                Cleaning,
                "switched",
                "Finish { deletes_source: false }",
            ),
        ] {
            let observed = Observed {
                node: if facts.contains("switched") { "b" } else { "a" }.into(),
                is_node_ready: !facts.contains("dead"),
                refusal: facts.contains("unbound").then_some("unbound"),
                pods: Vec::from_iter(
                    facts
                        .contains("terminating")
                        .then(|| serde_json::from_value::<Pod>(pod.clone()).unwrap().into()),
                ),
            };
            let step = next(
                &Operation {
                    phase,
                    ..Operation::new(1, request.clone(), "b")
                },
                &observed,
            );
            assert!(
                format!("{step:?}").starts_with(expected),
                "{request:?} {phase:?} {facts}: {step:?}"
            );
        }
    }

    #[test]
    fn a_claim_dies_with_the_pod_that_owns_it() {
        for (kind, expected) in [("Pod", true), ("StatefulSet", false)] {
            let owner =
                serde_json::json!({"apiVersion": "v1", "kind": kind, "name": "db", "uid": "1"});
            let claim = serde_json::json!({"metadata": {"ownerReferences": [owner]}});
            let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            assert_eq!(dies_with_pod(&claim), expected, "{kind}");
        }
    }
}
