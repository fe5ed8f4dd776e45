//! Property tests of the garbage collector and of taint-based eviction, with seeded random inputs.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::node::taint_eviction;
use crate::testing::{cluster, decide, plan_after_waiting};
use crate::{Action, Settings, cleanup::garbage};

#[tokio::test]
async fn an_object_is_collected_only_if_all_its_owners_are_known_to_be_absent() {
    const OBJECTS: usize = 12;
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut objects, mut expected) = (Vec::new(), Vec::new());
        for number in 0..OBJECTS {
            // Each owner is a UID, and whether its kind is known. UIDs from `OBJECTS` upwards
            // belong to no object. Ownership cycles arise by chance.
            let owners: Vec<(usize, bool)> = (0..random.random_range(0..3))
                .map(|_| (random.random_range(0..2 * OBJECTS), random.random_bool(0.8)))
                .collect();
            // An owner of an unknown kind might exist, so it keeps the object alive.
            if !owners.is_empty() && owners.iter().all(|(uid, known)| *uid >= OBJECTS && *known) {
                expected.push(number);
            }
            let references: Vec<_> = owners
                .iter()
                .map(|(uid, known)| {
                    let kind = if *known { "ConfigMap" } else { "Unknown" };
                    json!({"apiVersion": "v1", "kind": kind, "name": uid.to_string(), "uid": uid.to_string()})
                })
                .collect();
            let metadata = json!({"namespace": "a", "name": number.to_string(), "uid": number.to_string(), "ownerReferences": references});
            objects.push(
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}).to_string(),
            );
        }
        let snapshot = cluster(&objects).await.0.snapshot();
        // The garbage collector's keys are the owners' UIDs. `decide` runs one reconcile.
        let actions = (0..2 * OBJECTS).flat_map(|uid| {
            decide(
                &garbage::CONTROLLER,
                &snapshot,
                &uid.to_string(),
                &Settings::default(),
            )
            .actions
        });
        let deleted: std::collections::BTreeSet<usize> = actions
            .filter_map(|action| match action {
                Action::Delete { name, .. } => name.name.parse().ok(),
                _ => None,
            })
            .collect();
        assert_eq!(Vec::from_iter(deleted), expected, "seed {seed}");
    }
}

#[tokio::test]
async fn a_pod_is_evicted_when_its_toleration_expires_regardless_of_stored_timestamps() {
    // The stored timestamps are long ago, recent, or in the future.
    let times = [
        "2001-01-01T00:00:00Z",
        "2025-12-31T23:01:00Z",
        "2026-01-01T01:01:00Z",
    ];
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let (tolerated, waited) = (random.random_range(0..8), random.random_range(0..8));
        let taint =
            json!({"key": "k", "effect": "NoExecute", "timeAdded": times.choose(&mut random)});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}, "spec": {"taints": [taint]}});
        let spec = json!({"nodeName": "n", "tolerations": [{"operator": "Exists", "tolerationSeconds": tolerated}]});
        let metadata =
            json!({"namespace": "a", "name": "p", "creationTimestamp": times.choose(&mut random)});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        // The plan, as text, of a reconcile `waited` seconds after the controller first saw the
        // taint.
        let plan = plan_after_waiting(
            waited,
            &taint_eviction::CONTROLLER,
            "a/p",
            &[node.to_string(), pod.to_string()],
        )
        .await;
        assert_eq!(
            plan.contains("delete pod"),
            waited >= tolerated,
            "seed {seed}: {plan}"
        );
    }
}
