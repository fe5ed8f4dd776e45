//! Tests that no controller deletes or scales down anything because of a stale status.
//!
//! A status is stale if its `observedGeneration` is behind the object's generation. The first test
//! fakes such statuses. A status is also stale while it still counts pods that its controller has
//! just deleted. That matters only when the reconciles of several controllers interleave, so the
//! second test runs them in random order.
//!
//! The `Harness` runs all controllers step by step, and calls its `rule` for each reconcile. A rule
//! gets a `Reconcile`, which it can repeat on an altered copy of the cluster, and returns the
//! violations.

use std::collections::BTreeSet;

use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::Snapshot;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::parse;
use super::rule_tests::lifecycle;
use super::testing::{Harness, Reconcile, key_of, writes};
use crate::testing::NOW;
use crate::{Action, Cluster};

const ROLLOUTS: &str = include_str!("rollouts.yaml");
/// Pods with this image never become ready.
const BROKEN: &str = "broken";

/// The deletions and scale-downs that the reconcile plans in `cluster`.
fn removals(reconcile: &Reconcile<'_>, cluster: &Cluster) -> BTreeSet<String> {
    let plan = reconcile.with_cluster(cluster).plan();
    // Describes the action if it deletes an object or lowers its `spec.replicas`.
    let removal = |action: Action| match &action {
        Action::Delete { .. } | Action::Discard { .. } => Some(action.to_string()),
        Action::Update { object, .. } => {
            let object = &object.to_value();
            let replicas = object["spec"]["replicas"].as_i64()?;
            let stored = cluster.entry(&key_of(object))?;
            let stored: Value = serde_json::from_slice(&stored.json).unwrap();
            let shrinks = replicas < stored["spec"]["replicas"].as_i64()?;
            shrinks.then(|| format!("{action} to {replicas}"))
        }
        _ => None,
    };
    let actions = plan.into_iter().flat_map(writes).map(Action::built);
    actions.filter_map(removal).collect()
}

/// A copy of the cluster in which the status of the object `only` is stale. If `only` is `None`,
/// all statuses are stale. A stale status reports all replicas as available if `is_healthy`, and no
/// replicas otherwise.
fn with_stale_status(snapshot: &Snapshot, only: Option<&Key>, is_healthy: bool) -> Cluster {
    let objects = snapshot.list(&KeyRange::all()).map(|entry| {
        let mut object: Value = serde_json::from_slice(&entry.json).unwrap();
        if object["status"]["observedGeneration"].is_number()
            && only.is_none_or(|key| *key == entry.key)
        {
            let replicas = object["spec"]["replicas"].as_i64().unwrap_or(1);
            let count = json!(if is_healthy { replicas } else { 0 });
            let status = object["status"].as_object_mut().unwrap();
            // A status omits counts of zero, so these fields may be missing.
            for field in ["readyReplicas", "availableReplicas", "updatedReplicas"] {
                status.insert(field.to_owned(), count.clone());
            }
            for field in status.values_mut().filter(|field| field.is_number()) {
                *field = count.clone();
            }
            if !is_healthy {
                status.remove("conditions");
            }
            status["observedGeneration"] = (entry.meta.generation - 1).into();
        }
        (entry.key.clone(), Encoded::new(object.to_string()).unwrap())
    });
    Snapshot::detached(objects).into()
}

/// Returns the deletions and scale-downs that depend on the contents of a stale status.
///
/// It repeats the reconcile twice: with a stale status that reports all replicas as available, and
/// with one that reports none. A controller that ignores stale statuses plans the same removals
/// both times.
fn removals_based_on_stale_status(reconcile: &Reconcile<'_>) -> Vec<String> {
    if removals(reconcile, reconcile.cluster).is_empty() {
        return Vec::new();
    }
    // First make all statuses stale, and then only that of each owned object in turn. A controller
    // may stop at the first stale status, which would hide a missing check of a later one.
    let all_objects = None;
    let mut objects_to_make_stale = vec![all_objects];
    for entry in reconcile.snapshot.list(&KeyRange::all()) {
        let owner = entry.meta.controller();
        if owner.is_some_and(|owner| owner.name == reconcile.key.name)
            && String::from_utf8_lossy(&entry.json).contains("observedGeneration")
        {
            objects_to_make_stale.push(Some(&entry.key));
        }
    }
    // Collect the removals that only one of the two plans has.
    let mut found = Vec::new();
    for only in objects_to_make_stale {
        let [healthy, unhealthy] = [true, false].map(|is_healthy| {
            removals(
                reconcile,
                &with_stale_status(&reconcile.snapshot, only, is_healthy),
            )
        });
        found.extend(healthy.symmetric_difference(&unhealthy).cloned());
    }
    found
}

/// Checks that no deletion or scale-down depends on the contents of a stale status.
#[tokio::test]
async fn deletions_and_scale_downs_do_not_depend_on_a_stale_status() {
    // Check every reconcile in two scenarios. First, `lifecycle` creates and deletes objects of all
    // kinds. Then this test rolls out a new image.
    let mut found = lifecycle(removals_based_on_stale_status).await;
    let mut harness = Harness::new().await;
    harness.rule = Some(removals_based_on_stale_status);
    start_workloads(&mut harness).await;
    for workload in workloads() {
        set_image(&harness, &workload, "v2").await;
    }
    finish_rollouts(&mut harness).await;
    found.append(&mut harness.violations);
    assert!(found.is_empty(), "check observedGeneration: {found:#?}");
}

fn workloads() -> Vec<Value> {
    let mut objects = parse(ROLLOUTS);
    objects.retain(|object| object["spec"]["template"].is_object());
    objects
}

fn pods(harness: &Harness) -> Vec<Value> {
    let keys = harness.keys().into_iter();
    keys.filter(|key| key.as_str().contains("/pods/"))
        .filter_map(|key| harness.stored(&key))
        .collect()
}

fn is_ready(pod: &Value) -> bool {
    pod["status"]["phase"] == "Running"
}

fn image(pod: &Value) -> &Value {
    &pod["spec"]["containers"][0]["image"]
}

fn starting_pods(harness: &Harness) -> Vec<Value> {
    let mut pods = pods(harness);
    pods.retain(|pod| !is_ready(pod) && image(pod) != BROKEN);
    pods
}

async fn start_pod(harness: &Harness, pod: &Value) {
    let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": NOW});
    let start =
        |pod: &mut Value| pod["status"] = json!({"phase": "Running", "conditions": [ready]});
    harness.edit(&key_of(pod), start).await;
}

async fn set_image(harness: &Harness, workload: &Value, image: &str) {
    let change = |object: &mut Value| {
        let generation = object["metadata"]["generation"].as_i64().unwrap();
        object["metadata"]["generation"] = (generation + 1).into();
        object["spec"]["template"]["spec"]["containers"][0]["image"] = image.into();
    };
    harness.edit(&key_of(workload), change).await;
}

async fn start_workloads(harness: &mut Harness) {
    for object in parse(ROLLOUTS) {
        harness.put(&object).await;
    }
    finish_rollouts(harness).await;
}

/// Runs the controllers and makes their new pods ready, until they create no more pods.
async fn finish_rollouts(harness: &mut Harness) {
    for _ in 0..30 {
        harness.settle().await;
        let starting = starting_pods(harness);
        if starting.is_empty() {
            return;
        }
        for pod in &starting {
            start_pod(harness, pod).await;
        }
    }
    panic!("pods are replaced without end");
}

#[tokio::test]
async fn rollouts_keep_minimum_availability_in_any_reconcile_order() {
    let seeds = std::env::var("CARAVEL_SEEDS").map_or(2, |seeds| seeds.parse().unwrap());
    let workloads = workloads();
    for seed in 0..seeds {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut harness = Harness::new().await;
        start_workloads(&mut harness).await;
        // Start rollouts that overlap, some of them with the broken image. Each workload must
        // always keep the number of ready pods in its annotation `min-available`.
        for step in 0..600 {
            if step % 20 == 0 {
                let image = ["v1", "v2", "v3", BROKEN].choose(random).unwrap();
                set_image(&harness, workloads.choose(random).unwrap(), image).await;
            }
            if random.random_bool(0.2)
                && let Some(pod) = starting_pods(&harness).choose(random)
            {
                start_pod(&harness, pod).await;
            }
            // One check after each step is enough, because the step's writes never make a pod
            // ready.
            harness.step(random).await;
            let pods = pods(&harness);
            for workload in &workloads {
                let name = &workload["metadata"]["name"];
                let minimum = workload["metadata"]["annotations"]["min-available"].as_str();
                let ready = pods
                    .iter()
                    .filter(|pod| is_ready(pod) && pod["metadata"]["labels"]["app"] == *name)
                    .count();
                assert!(
                    ready >= minimum.unwrap().parse().unwrap(),
                    "seed {seed}, step {step}: {name} has {ready} ready pods"
                );
            }
        }
        // From whatever state that has left, a rollout of a working image must complete.
        for workload in &workloads {
            set_image(&harness, workload, "last").await;
        }
        finish_rollouts(&mut harness).await;
        for pod in pods(&harness) {
            assert_eq!(image(&pod), "last", "seed {seed}: {}", key_of(&pod));
        }
    }
}
