//! Tests that the built-in local-path provisioner, while it is disabled, leaves claims and volumes
//! to an external provisioner of the same name.

use crate::Settings;
use crate::storage::{claim, volume};
use crate::testing::{cluster, decide};

const NODE: &str = "{apiVersion: v1, kind: Node, metadata: {name: n1}, status: {conditions: [{type: Ready, status: 'True'}]}}";
const CLASS: &str = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: s}, provisioner: rancher.io/local-path}";
const CLAIM: &str = "{apiVersion: v1, kind: PersistentVolumeClaim,
    metadata: {name: c, namespace: a, uid: c, annotations: {volume.kubernetes.io/storage-provisioner: rancher.io/local-path}},
    spec: {storageClassName: s, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}, status: {phase: Pending}}";
const RELEASED: &str = "{apiVersion: v1, kind: PersistentVolume,
    metadata: {name: v, uid: v, annotations: {pv.kubernetes.io/provisioned-by: rancher.io/local-path, local.path.provisioner/selected-node: n1}},
    spec: {persistentVolumeReclaimPolicy: Delete, local: {path: /v}, claimRef: {namespace: a, name: gone, uid: gone}}, status: {phase: Released}}";

fn disabled() -> Settings {
    Settings {
        local_storage: false,
        ..Settings::default()
    }
}

#[tokio::test]
async fn a_claim_waits_for_the_external_provisioner() {
    let snapshot = cluster(&[NODE, CLASS, CLAIM]).await.0.snapshot();
    // Each case has the settings, and the start of the plan: the actions that one reconcile
    // decides.
    for (settings, expected) in [
        (Settings::default(), "provision pvc-c on n1"),
        (disabled(), "event Normal ExternalProvisioning"),
    ] {
        let plan = decide(&claim::CONTROLLER, &snapshot, "a/c", &settings).to_string();
        assert!(plan.starts_with(expected), "{plan}");
    }
}

#[tokio::test]
async fn only_volumes_that_the_built_in_provisioner_created_are_still_deleted() {
    // The first column replaces the text `annotations: {` in the volume. It adds nothing, an
    // annotation or a finalizer. Only the built-in provisioner sets either of these two.
    for (mark, is_deleted) in [
        ("annotations: {", false),
        ("annotations: {caravel.io/size-enforced: 'false', ", true),
        (
            "finalizers: [kubernetes.io/pv-controller], annotations: {",
            true,
        ),
    ] {
        let released = RELEASED.replace("annotations: {", mark);
        let snapshot = cluster(&[NODE, released.as_str()]).await.0.snapshot();
        let plan = decide(&volume::CONTROLLER, &snapshot, "v", &disabled());
        assert_eq!(!plan.actions.is_empty(), is_deleted, "{mark}: {plan}");
    }
}
