//! Tests the controllers that bind PersistentVolumes and claims. Tables check single reconciles. A
//! simulation checks that no volume is ever bound to two claims, whatever the order of events and
//! however stale the controllers' snapshots are.
//!
//! Expected results are *plans* as text: one line for each write of the reconcile, and `again at`
//! for a requeue. `provision` and `discard` create and delete a volume's directory on a node.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{Kind, ObjectName};
use caravel_store::{Snapshot, Store};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::{binding, claim, matching, protection, volume};
use crate::engine::controller::Controller;
use crate::fake::FakeExecutor;
use crate::testing::{cluster, decide, plan};
use crate::{Action, Executor, Settings};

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
    // The finalizer keeps a volume until its data is deleted. It is added only to a Bound volume
    // with the policy Delete that is not terminating. It is removed if the data will stay: under
    // another policy, or when a volume without a claim (Available) is terminating.
    for case @ (policy, phase, is_terminating, had_finalizer, has_finalizer) in [
        ("Delete", "Bound", false, true, true),
        ("Delete", "Bound", false, false, true),
        ("Delete", "Bound", true, true, true),
        ("Delete", "Bound", true, false, false),
        ("Delete", "Released", true, true, true),
        ("Delete", "Released", false, false, false),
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

/// A simulation of claims, volumes, and controllers that may reconcile stale snapshots.
struct Simulation {
    store: Store,
    executor: Arc<FakeExecutor>,
    snapshots: Vec<Snapshot>,
    random: StdRng,
}

impl Simulation {
    async fn new(seed: u64) -> Simulation {
        let (store, executor) =
            cluster(&["{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}"]).await;
        Simulation {
            snapshots: vec![store.snapshot()],
            store,
            executor,
            random: StdRng::seed_from_u64(seed),
        }
    }

    /// Creates or deletes one of four claims or four volumes. Some are created pre-bound.
    async fn create_or_delete_object(&mut self) {
        // Every write carries the `epoch`, which is the leader's term.
        let epoch = self.store.leadership().borrow().unwrap();
        let number = self.random.random_range(0..4);
        let size = format!("{}Gi", self.random.random_range(1..4));
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": ""});
        let (kind, mut object) = if self.random.random_bool(0.5) {
            let resource_type = PersistentVolumeClaim::resource_type();
            let mut spec = spec;
            spec["resources"] = json!({"requests": {"storage": size}});
            if self.random.random_bool(0.2) {
                spec["volumeName"] = format!("v{}", self.random.random_range(0..4)).into();
            }
            (
                resource_type,
                json!({"metadata": {"name": format!("c{number}"), "namespace": "a"}, "spec": spec}),
            )
        } else {
            let resource_type = PersistentVolume::resource_type();
            let mut spec = spec;
            spec["capacity"] = json!({"storage": size});
            spec["persistentVolumeReclaimPolicy"] = "Retain".into();
            spec["hostPath"] = json!({"path": "/v"});
            if self.random.random_bool(0.2) {
                let claim = format!("c{}", self.random.random_range(0..4));
                spec["claimRef"] = json!({"namespace": "a", "name": claim});
            }
            (
                resource_type,
                json!({"metadata": {"name": format!("v{number}")}, "spec": spec}),
            )
        };
        object["apiVersion"] = kind.api_version().into();
        object["kind"] = (&kind.kind).into();
        object["status"] = json!({"phase": "Pending"});
        let namespace = if kind.is_namespaced() { "a" } else { "" };
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        let action = if self.random.random_bool(0.3) {
            Action::Delete {
                resource_type: kind.into(),
                name: ObjectName::new(namespace, name),
                how: Default::default(),
                events: None,
            }
        } else {
            Action::Create {
                resource_type: kind.into(),
                namespace: namespace.to_owned(),
                object: object.into(),
                events: None,
            }
        };
        let _ = self.executor.apply(epoch, "user", action).await;
    }

    /// Reconciles a snapshot that is at most `max_lag` writes old, and applies the plan until an
    /// action is refused. Returns whether the plan had any write.
    async fn reconcile(
        &mut self,
        controller: &'static Controller,
        key: &str,
        max_lag: usize,
    ) -> bool {
        let epoch = self.store.leadership().borrow().unwrap();
        let back = self
            .random
            .random_range(0..=max_lag.min(self.snapshots.len() - 1));
        let snapshot = &self.snapshots[self.snapshots.len() - 1 - back];
        let plan = decide(controller, snapshot, key, &Settings::default());
        let mut wrote = false;
        for action in plan.actions {
            if matches!(action, Action::Emit(_)) {
                continue;
            }
            wrote = true;
            if self
                .executor
                .apply(epoch, "controller", action)
                .await
                .is_err()
            {
                break;
            }
            self.snapshots.push(self.store.snapshot());
            self.assert_no_volume_has_two_claims();
        }
        wrote
    }

    fn assert_no_volume_has_two_claims(&self) {
        let snapshot = self.store.snapshot();
        let mut bound: BTreeMap<String, String> = BTreeMap::new();
        for claim in snapshot
            .all::<PersistentVolumeClaim>(None)
            .map(Result::unwrap)
        {
            let status = claim.status.as_ref();
            let phase = status.and_then(|status| status.phase.as_deref());
            if !binding::is_bound(&claim) || phase != Some("Bound") {
                continue;
            }
            let volume = binding::volume_of(&claim).unwrap().to_owned();
            let Some(found) = snapshot
                .get::<PersistentVolume>(&ObjectName::cluster(volume.as_str()))
                .unwrap()
            else {
                continue;
            };
            let spec = found.spec.as_ref().unwrap();
            let claim_ref = spec.claim_ref.clone().unwrap_or_default();
            if claim_ref.uid == claim.metadata.uid {
                let other = bound.insert(volume.clone(), claim.metadata.name.clone().unwrap());
                assert_eq!(other, None, "volume {volume} has two claims");
            }
        }
    }
}

#[tokio::test]
async fn no_volume_is_bound_to_two_claims() {
    const STORAGE_CONTROLLERS: [&Controller; 4] = [
        &claim::CONTROLLER,
        &volume::CONTROLLER,
        &protection::CLAIMS,
        &protection::VOLUMES,
    ];
    let key = |controller: &Controller, number: usize| {
        if controller.name.starts_with("persistentvolumeclaim") {
            format!("a/c{number}")
        } else {
            format!("v{number}")
        }
    };
    // `Simulation::reconcile` checks after each write that no volume has two claims.
    for seed in 0..24 {
        let mut simulation = Simulation::new(seed).await;
        for _ in 0..120 {
            if simulation.random.random_bool(0.2) {
                simulation.create_or_delete_object().await;
                simulation.snapshots.push(simulation.store.snapshot());
                continue;
            }
            let controller = STORAGE_CONTROLLERS[simulation.random.random_range(0..4)];
            let key = key(controller, simulation.random.random_range(0..4));
            let max_lag = 6;
            simulation.reconcile(controller, &key, max_lag).await;
        }
        // Reconcile current snapshots until the controllers stop writing. After that, no claim may
        // be pending while a matching volume is free.
        let mut rounds = 0;
        loop {
            let mut wrote = false;
            for controller in STORAGE_CONTROLLERS {
                for number in 0..4 {
                    wrote |= simulation
                        .reconcile(controller, &key(controller, number), 0)
                        .await;
                }
            }
            if !wrote {
                break;
            }
            rounds += 1;
            assert!(
                rounds < 50,
                "seed {seed}: the controllers never stop writing"
            );
        }
        let snapshot = simulation.store.snapshot();
        let volumes: Vec<Arc<PersistentVolume>> =
            snapshot.all(None).collect::<Result<_, _>>().unwrap();
        for claim in snapshot
            .all::<PersistentVolumeClaim>(None)
            .map(Result::unwrap)
        {
            let waits =
                binding::volume_of(&claim).is_none() && claim.metadata.deletion_timestamp.is_none();
            let only_reserved = false;
            let free = matching::candidates(volumes.iter().cloned(), &claim, only_reserved);
            assert!(
                !waits || free.is_empty(),
                "seed {seed}: {:?} is pending although {:?} is available",
                claim.metadata.name,
                free[0].metadata.name
            );
        }
    }
}
