//! A simulation that checks that no PersistentVolume is ever bound to two claims, whatever the order
//! of events and however stale the controllers' snapshots are.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::{Kind, ObjectMetaExt, ObjectName};
use caravel_store::{Snapshot, Store};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::{a_claim, a_volume};
use crate::engine::controller::Controller;
use crate::fake::FakeExecutor;
use crate::storage::{binding, claim, matching, protection, volume};
use crate::testing::{cluster, decide};
use crate::{Action, Executor, Settings};

/// A simulation of claims, volumes, and controllers that may reconcile stale snapshots.
struct Simulation {
    store: Store,
    executor: Arc<FakeExecutor>,
    snapshots: Vec<Snapshot>,
    random: StdRng,
    /// The UID of the claim that each volume was bound to, by the volume's UID.
    claim_by_volume: BTreeMap<String, String>,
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
            claim_by_volume: BTreeMap::new(),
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
        let snapshot = self.snapshots[self.snapshots.len() - 1 - back].clone();
        let plan = decide(controller, &snapshot, key, &Settings::default());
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
            self.assert_no_volume_has_two_claims(&snapshot);
        }
        wrote
    }

    /// Records the claims that the last write has bound, and panics if one of them got a volume
    /// that another claim has had. All volumes have the policy Retain, so none may be reused.
    ///
    /// `reconciled` is the snapshot on which the write was decided. The volume is looked up there,
    /// because it may since have been deleted and created again under the same name.
    fn assert_no_volume_has_two_claims(&mut self, reconciled: &Snapshot) {
        let current = self.store.snapshot();
        for claim in current
            .all::<PersistentVolumeClaim>(None)
            .map(Result::unwrap)
        {
            let claim_uid = claim.metadata.uid();
            let is_recorded = self.claim_by_volume.values().any(|uid| uid == claim_uid);
            if is_recorded || !binding::is_bound(&claim) {
                continue;
            }
            let name = ObjectName::cluster(binding::volume_of(&claim).unwrap());
            let volume = reconciled.get::<PersistentVolume>(&name).unwrap().unwrap();
            let volume_uid = volume.metadata.uid().to_owned();
            let other = self
                .claim_by_volume
                .insert(volume_uid, claim_uid.to_owned());
            assert_eq!(other, None, "volume {name} has two claims");
        }
    }
}

#[tokio::test]
#[should_panic(expected = "has two claims")]
async fn the_simulation_detects_a_volume_with_two_claims() {
    let first = a_claim(
        "",
        "pv.kubernetes.io/bind-completed: 'yes'",
        ", volumeName: v",
    );
    let second = first
        .replace("name: c,", "name: d,")
        .replace("uid: c,", "uid: d,");
    let volume = a_volume("", ", claimRef: {namespace: a, name: c, uid: c}", "Bound");
    let mut simulation = Simulation::new(0).await;
    simulation.store = cluster(&[first, second, volume]).await.0;
    let snapshot = simulation.store.snapshot();
    simulation.assert_no_volume_has_two_claims(&snapshot);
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
