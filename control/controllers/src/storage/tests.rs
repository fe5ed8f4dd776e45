//! Tests the controllers that bind PersistentVolumes and claims. The tables in this file check
//! single reconciles.
//!
//! Expected results are *plans* as text: one line for each write of the reconcile, and `again at`
//! for a requeue. `provision` and `discard` create and delete a volume's directory on a node.

mod simulation;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;

use super::{claim, volume};
use crate::Settings;
use crate::testing::plan;

const NODE: &str = "{apiVersion: v1, kind: Node, metadata: {name: n1, uid: n1, labels: {kubernetes.io/hostname: h1}}, status: {conditions: [{type: Ready, status: 'True'}]}}";

fn class(binding: &str) -> String {
    format!(
        "{{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {{name: s, uid: s}}, provisioner: rancher.io/local-path, reclaimPolicy: Delete, volumeBindingMode: {binding}}}"
    )
}

/// A pending claim `a/c` for 1Gi. `more` is appended to its spec.
fn a_claim(class: &str, annotations: &str, more: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: c, namespace: a, uid: c, annotations: {{{annotations}}}}}, spec: {{storageClassName: '{class}', accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}{more}}}, status: {{phase: Pending}}}}"
    )
}

/// A pending claim without a class.
fn plain_claim() -> String {
    a_claim("", "", "")
}

/// A volume `v` of 2Gi. `more` is appended to its spec.
fn a_volume(class: &str, more: &str, phase: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: v, uid: v}}, spec: {{storageClassName: '{class}', capacity: {{storage: 2Gi}}, accessModes: [ReadWriteOnce], persistentVolumeReclaimPolicy: Retain, hostPath: {{path: /v}}{more}}}, status: {{phase: {phase}}}}}"
    )
}

#[tokio::test]
async fn a_claim_is_bound_provisioned_or_reported() {
    let with_provisioner = "volume.kubernetes.io/storage-provisioner: rancher.io/local-path";
    let selected = format!("{with_provisioner}, volume.kubernetes.io/selected-node: n1");
    let again = "again at 2026-01-01T00:31:00Z\n";
    for (case, objects, expected) in [
        (
            "a matching volume is bound",
            vec![plain_claim(), a_volume("", "", "Available")],
            "update persistentvolume v\nupdate persistentvolumeclaim a/c\n".to_owned(),
        ),
        (
            "no volume matches, and the claim has no class",
            vec![plain_claim(), a_volume("t", "", "Available")],
            format!("event Normal FailedBinding: no persistent volumes available for this claim and no storage class is set\n{again}"),
        ),
        (
            "the class does not exist",
            vec![a_claim("s", "", "")],
            format!("event Warning ProvisioningFailed: storageclass.storage.k8s.io \"s\" not found\n{again}"),
        ),
        (
            "with WaitForFirstConsumer, an available volume is not bound",
            vec![
                a_claim("s", "", ""),
                a_volume("s", "", "Available"),
                class("WaitForFirstConsumer"),
            ],
            format!("event Normal WaitForFirstConsumer: waiting for first consumer to be created before binding\n{again}"),
        ),
        (
            "the scheduler chose a node",
            vec![
                a_claim("s", &selected, ""),
                class("WaitForFirstConsumer"),
                NODE.to_owned(),
            ],
            format!("provision pvc-c on n1\nevent Normal ProvisioningSucceeded: Successfully provisioned volume pvc-c using rancher.io/local-path\n{again}"),
        ),
        (
            "with Immediate binding, a volume is provisioned at once",
            vec![a_claim("s", with_provisioner, ""), class("Immediate"), NODE.to_owned()],
            format!("provision pvc-c on n1\nevent Normal ProvisioningSucceeded: Successfully provisioned volume pvc-c using rancher.io/local-path\n{again}"),
        ),
        (
            "a block volume cannot be provisioned as a directory",
            vec![
                a_claim("s", with_provisioner, ", volumeMode: Block"),
                class("Immediate"),
                NODE.to_owned(),
            ],
            format!("event Warning ProvisioningFailed: failed to provision volume with StorageClass \"s\": rancher.io/local-path does not support block volume provisioning\n{again}"),
        ),
        (
            "the volume in volumeName is too small",
            vec![
                a_claim("", "", ", volumeName: v").replace("1Gi", "3Gi"),
                a_volume("", "", "Available"),
            ],
            format!("event Warning VolumeMismatch: Cannot bind to requested volume \"v\": requested PV is too small\n{again}"),
        ),
        (
            "the bound volume was deleted",
            vec![a_claim("", "pv.kubernetes.io/bind-completed: 'yes'", ", volumeName: v")],
            "status persistentvolumeclaim a/c\nevent Warning ClaimLost: Bound claim has lost its PersistentVolume. Data on the volume is lost!\n".to_owned(),
        ),
    ] {
        assert_eq!(plan(&claim::CONTROLLER, "a/c", &objects).await, expected, "{case}");
    }
}

#[tokio::test]
async fn local_path_provisioning_and_expansion_check_the_free_space() {
    let node = NODE.replace(
        "labels:",
        r#"annotations: {caravel.io/local-path-space: '{"": {"device": 1, "capacity": 1000, "available": 1000}, "/none": null}'}, labels:"#,
    );
    let class = |parameters: &str| {
        class("Immediate").replace(
            "reclaimPolicy",
            &format!("parameters: {{{parameters}}}, reclaimPolicy"),
        )
    };
    let new_claim = || {
        vec![a_claim(
            "s",
            "volume.kubernetes.io/storage-provisioner: rancher.io/local-path",
            "",
        )]
    };
    let expanding_claim = |annotation: &str| {
        let claim = a_claim(
            "s",
            "pv.kubernetes.io/bind-completed: 'yes'",
            ", volumeName: v",
        );
        let status = "phase: Bound, accessModes: [ReadWriteOnce], capacity: {storage: 1Mi}";
        let owner = ", claimRef: {apiVersion: v1, kind: PersistentVolumeClaim, namespace: a, name: c, uid: c}";
        let annotations = format!(
            "uid: v, annotations: {{pv.kubernetes.io/provisioned-by: rancher.io/local-path, local.path.provisioner/selected-node: n1, {annotation}}}}}"
        );
        let volume = a_volume("s", owner, "Bound").replace("2Gi", "1Mi");
        vec![
            claim.replace("phase: Pending", status),
            volume.replace("uid: v}", &annotations),
        ]
    };
    let no_overcommit = "overcommit: 'false'";
    // Each case has the class's parameters, the objects, the start of the plan, and other text that
    // the plan must contain. The node's disk has only 1000 bytes, so no volume fits. By
    // default that is only reported, but a class that forbids overcommitting makes it a failure.
    for (parameters, mut objects, expected_start, expected_text) in [
        (
            "",
            new_claim(),
            "provision pvc-c on n1",
            "StorageOvercommitted",
        ),
        (
            no_overcommit,
            new_claim(),
            "event Warning ProvisioningFailed",
            "more than its disk",
        ),
        (
            "nodePath: /none",
            new_claim(),
            "event Warning ProvisioningFailed",
            "no writable directory /none",
        ),
        // A volume without the `size-enforced` annotation has no disk quota, so it is expanded
        // without a request to its node.
        (
            "",
            expanding_claim(""),
            "update persistentvolume v",
            "VolumeResizeSuccessful",
        ),
        (
            "",
            expanding_claim("caravel.io/size-enforced: 'true'"),
            "provision v on n1",
            "VolumeResizeSuccessful",
        ),
        (
            no_overcommit,
            expanding_claim(""),
            "event Warning VolumeResizeFailed",
            "more than its disk",
        ),
    ] {
        objects.extend([node.clone(), class(parameters)]);
        let got = plan(&claim::CONTROLLER, "a/c", &objects).await;
        assert!(
            got.starts_with(expected_start) && got.contains(expected_text),
            "{got}"
        );
    }
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
async fn a_volume_is_bound_released_or_reclaimed() {
    let claim_ref = |uid: &str| format!(", claimRef: {{namespace: a, name: c, uid: {uid}}}");
    // A Released volume that the local-path provisioner created.
    let provisioned = |policy: &str| {
        a_volume("", &claim_ref("deleted"), "Released")
            .replace("Retain", policy)
            .replace("hostPath", "local")
            .replace("uid: v}", "uid: v, annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path, local.path.provisioner/selected-node: n1}}")
    };
    // A second volume, whose `claimRef` has this UID.
    let other = |uid: &str| {
        a_volume("", &claim_ref(uid), "Available").replace("name: v, uid: v", "name: w, uid: w")
    };
    // A provisioned volume whose claim is bound to another volume.
    let spare = |annotation: &str| {
        let volume = provisioned("Delete")
            .replace("deleted", "c")
            .replace("Released", "Available");
        vec![
            volume.replace("annotations: {", &format!("annotations: {{{annotation}")),
            a_claim("", "", ", volumeName: w"),
        ]
    };
    // A Released volume, and a succeeded recycler pod. The arguments are the UIDs of the claim that
    // the pod has recycled, and of the pod's owner.
    let recycled = |claim: &str, owner: &str| {
        vec![
            a_volume("", &claim_ref("deleted"), "Released").replace("Retain", "Recycle"),
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: recycler-for-v, namespace: default, uid: p, annotations: {{caravel.io/recycled-claim: {claim}}}, ownerReferences: [{{apiVersion: v1, kind: PersistentVolume, name: v, uid: {owner}}}]}}, spec: {{containers: []}}, status: {{phase: Succeeded}}}}"
            ),
        ]
    };
    for (case, objects, expected) in [
        (
            "an unclaimed volume becomes Available",
            vec![a_volume("", "", "Pending")],
            "status persistentvolume v\n",
        ),
        (
            "the volume is bound to a pending claim",
            vec![a_volume("", "", "Available"), plain_claim()],
            "update persistentvolume v\n",
        ),
        (
            "another volume is already reserved for the claim",
            vec![a_volume("", "", "Available"), plain_claim(), other("c")],
            "",
        ),
        (
            "the other volume is too small",
            vec![
                a_volume("", "", "Available"),
                plain_claim(),
                other("c").replace("2Gi", "1Mi"),
            ],
            "update persistentvolume v\n",
        ),
        (
            "the other volume is reserved for a deleted claim of the same name",
            vec![
                a_volume("", "", "Available"),
                plain_claim(),
                other("deleted"),
            ],
            "update persistentvolume v\n",
        ),
        (
            "a provisioned volume is released if its claim is bound to another",
            spare(""),
            "status persistentvolume v\n",
        ),
        (
            "a matched volume is unbound if its claim is bound to another",
            spare("pv.kubernetes.io/bound-by-controller: 'yes', "),
            "update persistentvolume v\n",
        ),
        (
            "a volume whose claim was deleted becomes Released",
            vec![a_volume("", &claim_ref("deleted"), "Bound"), plain_claim()],
            "status persistentvolume v\n",
        ),
        (
            "Retain keeps a released volume",
            vec![a_volume("", &claim_ref("deleted"), "Released")],
            "",
        ),
        (
            "Delete removes the volume and its directory",
            vec![provisioned("Delete"), NODE.to_owned()],
            "discard /v on n1\ndelete persistentvolume v\n",
        ),
        (
            "Delete removes only the volume if its node was deleted",
            vec![provisioned("Delete")],
            "delete persistentvolume v\n",
        ),
        (
            "Delete fails for a volume without a provisioner",
            vec![a_volume("", &claim_ref("deleted"), "Released").replace("Retain", "Delete")],
            "status persistentvolume v\nevent Warning VolumeFailedDelete: error getting deleter volume plugin for volume \"v\": no deletable volume plugin matched\n",
        ),
        (
            "Recycle creates a recycler pod",
            vec![a_volume("", &claim_ref("deleted"), "Released").replace("Retain", "Recycle")],
            "create pod default/recycler-for-v\n",
        ),
        (
            "a recycler pod of this claim has succeeded",
            recycled("deleted", "v"),
            "update persistentvolume v\nevent Normal VolumeRecycled: Volume recycled\ndelete pod default/recycler-for-v\n",
        ),
        (
            "a recycler pod of an earlier claim is deleted",
            recycled("earlier", "v"),
            "delete pod default/recycler-for-v\n",
        ),
        (
            "somebody else's pod has the recycler's name",
            recycled("deleted", "other"),
            "delete pod default/recycler-for-v\n",
        ),
        (
            "a reserved volume is unbound if its claim names another",
            vec![
                a_volume("", &claim_ref("c"), "Available"),
                a_claim("", "", ", volumeName: w"),
            ],
            "update persistentvolume v\n",
        ),
    ] {
        assert_eq!(
            plan(&volume::CONTROLLER, "v", &objects).await,
            expected,
            "{case}"
        );
    }
}

#[test]
fn the_deletion_finalizer_follows_the_reclaim_policy() {
    // The finalizer keeps a volume until its data is deleted.
    for case @ (policy, phase, is_terminating, had_finalizer, has_finalizer) in [
        ("Delete", "Bound", false, true, true),
        // The finalizer is added only to a Bound volume that is not terminating.
        ("Delete", "Bound", false, false, true),
        ("Delete", "Bound", true, true, true),
        ("Delete", "Bound", true, false, false),
        ("Delete", "Released", true, true, true),
        ("Delete", "Released", false, false, false),
        // It is removed if the data will stay: without a claim, or under another policy.
        ("Delete", "Available", true, true, false),
        ("Retain", "Bound", false, true, false),
        ("Retain", "Released", true, true, false),
        ("Recycle", "Failed", true, true, false),
    ] {
        let volume: PersistentVolume = serde_json::from_value(json!({
            "metadata": {
                "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"},
                "finalizers": Vec::from_iter(had_finalizer.then_some(super::actions::FINALIZER)),
                "deletionTimestamp": is_terminating.then_some("2026-01-01T00:00:00Z"),
            },
            "spec": {
                "persistentVolumeReclaimPolicy": policy,
                "local": {"path": "/v"},
                "claimRef": (phase != "Available").then(|| json!({"uid": "c"})),
            },
            "status": {"phase": phase},
        }))
        .unwrap();
        let changed = super::reclaim::with_matching_finalizer(&volume, &Settings::default());
        let after = changed.unwrap_or(volume);
        let finalizers = after.metadata.finalizers.unwrap_or_default();
        assert_eq!(finalizers.len(), usize::from(has_finalizer), "{case:?}");
    }
}
