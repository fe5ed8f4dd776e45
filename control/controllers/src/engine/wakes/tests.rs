//! Tests that the most frequent changes, those of pods and node Leases, *wake* (enqueue work for)
//! only the controllers that may have to act.

use super::*;
use crate::CONTROLLERS;
use crate::testing::cluster;

const UPDATED: bool = true;
const CREATED: bool = false;

#[tokio::test]
async fn frequent_changes_wake_few_controllers() {
    let node = |name: &str, ready: &str| {
        format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: {name}}}, status: {{conditions: [{{type: Ready, status: '{ready}'}}]}}}}"
        )
    };
    let lease = |name: &str| {
        format!(
            "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: {name}, namespace: kube-node-lease}}}}"
        )
    };
    let pod = |owners: &str, spec: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, uid: p, ownerReferences: [{owners}]}}, spec: {{containers: [], nodeName: up, {spec}}}}}"
        )
    };
    let owner = |uid: &str| {
        format!("{{apiVersion: apps/v1, kind: ReplicaSet, name: r, uid: {uid}, controller: true}}")
    };
    let set = "{apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: r, namespace: a, uid: r}, spec: {selector: {matchLabels: {a: b}}}}";
    // A ResourceQuota, followed by a pod in its namespace.
    let under_quota = |generation: u8, phase: &str| {
        format!(
            "{{apiVersion: v1, kind: ResourceQuota, metadata: {{name: q, namespace: a}}}}\n---\n{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, generation: {generation}}}, status: {{phase: {phase}}}}}"
        )
    };
    // The columns are the changed object, how it changed, and the controllers that are woken. The
    // cluster also has the ReplicaSet `r`, the ready Node `up` and the unreachable Node `down`.
    for (object, is_update, expected) in [
        // With the generation 1, only the pod's status has changed. With 2, its spec has.
        (under_quota(1, "Running"), UPDATED, ""),
        (under_quota(1, "Running"), CREATED, "resourcequota"),
        (under_quota(2, "Running"), UPDATED, "resourcequota"),
        (under_quota(1, "Failed"), UPDATED, "resourcequota"),
        (pod("", ""), CREATED, ""),
        (pod("", ""), UPDATED, ""),
        (pod(&owner("r"), ""), CREATED, "replicaset"),
        (pod(&owner("gone"), ""), UPDATED, "replicaset garbage"),
        (
            pod("", "volumes: [{name: v, ephemeral: {}}]"),
            UPDATED,
            "ephemeral-volume",
        ),
        (
            pod("", "resourceClaims: [{name: c}]"),
            UPDATED,
            "resource-claim",
        ),
        (lease("up"), UPDATED, ""),
        (lease("up"), CREATED, "node-health"),
        (lease("down"), UPDATED, "node-health"),
    ] {
        let (store, _) =
            cluster(&[set, &node("up", "True"), &node("down", "Unknown"), &object]).await;
        let snapshot = store.snapshot();
        // The changed object is the one that was stored last.
        let entry = snapshot
            .list(&KeyRange::all())
            .max_by_key(|entry| entry.revision)
            .unwrap();
        let mut wakes = Wakes::default();
        let inboxes: Vec<_> = CONTROLLERS
            .iter()
            .map(|controller| (controller.name, wakes.subscribe(controller)))
            .collect();
        wakes.dispatch(std::iter::once(Changed {
            entry,
            previous: is_update.then_some(entry),
            deleted: false,
            cluster: &store.snapshot().into(),
        }));
        let woken = inboxes
            .iter()
            .filter(|(_, inbox)| !inbox.keys.lock().is_empty());
        assert_eq!(
            Vec::from_iter(woken.map(|(name, _)| *name)).join(" "),
            expected,
            "{object}"
        );
    }
}
