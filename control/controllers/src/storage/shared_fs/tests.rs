//! Tests which node creates or deletes the directory of a volume on a shared file system, and which
//! writes follow. The controller plans all actions in advance, so a plan also lists the writes that
//! run only if the node succeeds.

use caravel_api::ApiError;

use crate::engine::controller::Controller;
use crate::engine::writes::outcomes::{Attempt, Outcomes, Verb};
use crate::settings::Settings;
use crate::storage::{claim, volume};
use crate::testing::{cluster, decide_deferred, plan_after_waiting};

const PARAMETERS: &str = "type: glusterfs, servers: s, path: p";

/// Adds three nodes to the objects. `n0` is not ready.
fn with_nodes(objects: String) -> Vec<String> {
    let node = |(name, ready)| {
        format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: {name}, labels: {{rack: {name}}}}}, status: {{conditions: [{{type: Ready, status: '{ready}'}}]}}}}"
        )
    };
    let mut all = Vec::from([("n0", "Unknown"), ("n1", "True"), ("n2", "True")].map(node));
    all.push(objects);
    all
}

/// Reconciles `key`, and returns one word for each planned action: the node's name for a directory
/// operation, and otherwise the verb. For example, `n1 create event` asks node `n1` for the
/// directory, creates the PersistentVolume, and emits an Event. `refusal` is the verb and error of
/// an action that failed in the previous reconcile.
async fn planned_actions(
    controller: &Controller,
    key: &str,
    objects: String,
    refusal: Option<(Verb, ApiError)>,
) -> String {
    let (store, _) = cluster(&with_nodes(objects)).await;
    let refused =
        Vec::from_iter(refusal.map(|(verb, error)| (Attempt { verb, object: None }, error)));
    let last = Outcomes {
        refused,
        ..Outcomes::default()
    };
    // Run one reconcile, and print its plan with one action on each line.
    let plan = decide_deferred(
        0,
        &last,
        controller,
        &store.snapshot(),
        key,
        &Settings::default(),
    )
    .to_string();
    let words = plan
        .lines()
        .filter_map(|line| match line.split_once(" a shared directory on ") {
            Some((_, node)) => Some(node),
            None => line.split(' ').next(),
        });
    // The line that starts with `again` is the plan's requeue time, not an action.
    Vec::from_iter(words.filter(|word| *word != "again")).join(" ")
}

#[derive(Default)]
struct Case<'a> {
    /// An extra parameter of the StorageClass.
    parameter: &'a str,
    /// An extra field of the StorageClass.
    class: &'a str,
    /// An extra field of the claim's spec.
    claim: &'a str,
    /// The error of the previous attempt.
    error: Option<ApiError>,
    /// The result of [`planned_actions`].
    expected: &'a str,
}

#[tokio::test]
async fn a_volume_is_created_after_its_directory() {
    let rack = |name| {
        format!("allowedTopologies: [{{matchLabelExpressions: [{{key: rack, values: [{name}]}}]}}]")
    };
    let (on_rack_n0, on_rack_n2) = (rack("n0"), rack("n2"));
    let still_working = ApiError::new(409, "Conflict", "");
    let failure = ApiError::unavailable("no client");
    #[rustfmt::skip] // a table
    let cases = [
        // The first ready node creates the directory, and then the volume is created.
        Case { expected: "n1 create event", ..Case::default() },
        // A conflict means that the node has not finished yet, so the same node is asked again.
        Case { error: Some(still_working), expected: "n1 create event", ..Case::default() },
        // A failure is reported in an Event, and the next node is tried.
        Case { error: Some(failure), expected: "event n2 create event", ..Case::default() },
        // The node must be in the class's topology, and `n0` is not ready.
        Case { class: &on_rack_n2, expected: "n2 create event", ..Case::default() },
        Case { class: &on_rack_n0, expected: "event", ..Case::default() },
        // The driver supports none of these settings, so there is only an Event.
        Case { claim: "accessModes: [ReadWriteOnce, ReadOnlyMany]", expected: "event", ..Case::default() },
        Case { parameter: "resturl: x", expected: "event", ..Case::default() },
        Case { claim: "volumeMode: Block", expected: "event", ..Case::default() },
        Case { claim: "dataSource: {kind: PersistentVolumeClaim, name: b}", expected: "event", ..Case::default() },
    ];
    for case in cases {
        let Case {
            parameter,
            class,
            claim,
            error,
            expected,
        } = case;
        let objects = format!(
            "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: s}}, provisioner: caravel.io/shared-fs,
              parameters: {{{PARAMETERS}, {parameter}}}, {class}}}
---
{{apiVersion: v1, kind: PersistentVolumeClaim, spec: {{storageClassName: s, {claim}}},
              metadata: {{name: c, namespace: a, uid: u, annotations: {{volume.kubernetes.io/storage-provisioner: caravel.io/shared-fs}}}}}}"
        );
        // In the cases that wait for `n1`, ten minutes without a result move the work to `n2`.
        if expected == "n1 create event" {
            let late =
                plan_after_waiting(600, &claim::CONTROLLER, "a/c", &with_nodes(objects.clone()))
                    .await;
            assert!(late.contains("a shared directory on n2"), "{late}");
        }
        let refusal = error.map(|error| (Verb::Provision, error));
        let found = planned_actions(&claim::CONTROLLER, "a/c", objects, refusal).await;
        assert_eq!(found, expected, "{parameter}{class}{claim}");
    }
}

#[tokio::test]
async fn a_volume_is_deleted_after_its_directory() {
    // Each case has the reclaim policy, the volume's phase, whether the previous attempt failed,
    // and the expected actions. `update` removes the volume's finalizer, and `delete` deletes the
    // PersistentVolume. After a failure, `status` sets the phase Failed, and `n2` is tried.
    for (policy, phase, has_failed, expected) in [
        ("Delete", "Released", false, "n1 update delete"),
        ("Delete", "Released", true, "status event n2 update delete"),
        ("Delete", "Failed", true, "event n2 update delete"),
        ("Retain", "Released", false, "update"),
    ] {
        let object = format!(
            "{{apiVersion: v1, kind: PersistentVolume, status: {{phase: {phase}}},
              metadata: {{name: v, finalizers: [kubernetes.io/pv-controller], annotations: {{pv.kubernetes.io/provisioned-by: caravel.io/shared-fs}}}},
              spec: {{persistentVolumeReclaimPolicy: {policy}, claimRef: {{namespace: a, name: c, uid: u}},
                csi: {{driver: shared-fs.caravel.io, volumeHandle: d, volumeAttributes: {{{PARAMETERS}}}}}}}}}"
        );
        let refusal = has_failed.then(|| (Verb::Discard, ApiError::unavailable("no client")));
        let found = planned_actions(&volume::CONTROLLER, "v", object, refusal).await;
        assert_eq!(found, expected, "{policy} {phase}");
    }
}
