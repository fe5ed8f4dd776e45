//! Tests that one tenant's objects cannot make a plan large, or affect another namespace.
//!
//! A *plan* is the list of writes (actions) that one reconcile returns. A *deferred* action builds
//! its object only when it is sent, so it takes little memory in the plan.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::engine::writes::deferred::BURST;
use crate::testing::{cluster, decide, decide_deferred};
use crate::{Action, CONTROLLERS, Controller, Executor, Outcomes, Settings};

fn controller_named(name: &str) -> &'static Controller {
    CONTROLLERS
        .iter()
        .find(|controller| controller.name == name)
        .unwrap()
}

fn object(kind: &str, namespace: &str, name: &str, spec: Value) -> Value {
    let api_version = match kind {
        "Job" | "CronJob" => "batch/v1",
        "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" => "apps/v1",
        "PodDisruptionBudget" => "policy/v1",
        _ => "v1",
    };
    let metadata = json!({"namespace": namespace, "name": name, "uid": format!("{namespace}-{kind}-{name}"), "labels": {"app": "w"}});
    json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn workload(kind: &str, namespace: &str, more: Value) -> Value {
    let template =
        json!({"metadata": {"labels": {"app": "w"}}, "spec": {"containers": [{"name": "c"}]}});
    let mut spec = json!({"selector": {"matchLabels": {"app": "w"}}, "template": template});
    for (field, value) in more.as_object().unwrap() {
        spec[field] = value.clone();
    }
    object(kind, namespace, "w", spec)
}

fn with_namespaces(objects: &[Value]) -> Vec<String> {
    let namespaces = ["a", "b"].map(|name| object("Namespace", "", name, json!({})));
    namespaces
        .iter()
        .chain(objects)
        .map(Value::to_string)
        .collect()
}

#[tokio::test]
async fn huge_counts_make_small_plans_of_deferred_creates() {
    let huge = i32::MAX;
    let claims: Vec<Value> = (0..700)
        .map(|at| json!({"metadata": {"name": format!("c{at}")}}))
        .collect();
    let nodes = (0..300).map(|at| object("Node", "", &format!("n{at}"), json!({})));
    let nodes: Vec<Value> = nodes.collect();
    for (controller, kind, spec) in [
        ("job", "Job", json!({"parallelism": huge})),
        (
            "job",
            "Job",
            json!({"parallelism": huge, "completions": huge, "completionMode": "Indexed"}),
        ),
        (
            "job",
            "Job",
            json!({"parallelism": huge, "completions": huge, "completionMode": "Indexed", "backoffLimitPerIndex": 1}),
        ),
        ("replicaset", "ReplicaSet", json!({"replicas": huge})),
        (
            "replicationcontroller",
            "ReplicationController",
            json!({"replicas": huge, "selector": {"app": "w"}}),
        ),
        (
            "statefulset",
            "StatefulSet",
            json!({"replicas": huge, "ordinals": {"start": huge}, "podManagementPolicy": "Parallel"}),
        ),
        (
            "statefulset",
            "StatefulSet",
            json!({"replicas": huge, "volumeClaimTemplates": claims, "podManagementPolicy": "Parallel"}),
        ),
        ("daemonset", "DaemonSet", json!({})),
    ] {
        let mut objects = vec![workload(kind, "a", spec)];
        if kind == "DaemonSet" {
            objects.extend(nodes.iter().cloned());
        }
        let (store, executor) = cluster(&with_namespaces(&objects)).await;
        // Reconcile `a/w` at second 0, without outcomes of an earlier reconcile.
        let plan = || {
            let (last, settings) = (Outcomes::default(), Settings::default());
            decide_deferred(
                0,
                &last,
                controller_named(controller),
                &store.snapshot(),
                "a/w",
                &settings,
            )
            .actions
        };
        // A StatefulSet or DaemonSet first creates only its ControllerRevision.
        if let [revision] = plan().as_slice() {
            let epoch = store.leadership().borrow().unwrap();
            executor
                .apply(epoch, "test", revision.clone())
                .await
                .unwrap();
        }
        let (deferred, built): (Vec<_>, Vec<_>) = plan()
            .into_iter()
            .partition(|action| matches!(action, Action::Deferred(_)));
        // One plan creates at most `BURST` objects, or 250 for a DaemonSet.
        assert!(
            (250..=BURST).contains(&deferred.len()),
            "{kind}: {}",
            deferred.len()
        );
        assert!(built.len() <= 1, "{kind}: only the status is built");
    }
}

#[tokio::test]
async fn the_largest_deployment_does_not_overflow() {
    let strategy = json!({"rollingUpdate": {"maxSurge": format!("{}%", i64::MAX)}});
    let deployment = workload(
        "Deployment",
        "a",
        json!({"replicas": i32::MAX, "strategy": strategy}),
    );
    let snapshot = cluster(&with_namespaces(&[deployment])).await.0.snapshot();
    let plan = decide(
        controller_named("deployment"),
        &snapshot,
        "a/w",
        &Settings::default(),
    );
    assert!(
        plan.to_string().starts_with("create replicaset a/w-"),
        "{plan}"
    );
}

/// Makes `owner` the controller of `dependent`, by a reference with this `apiVersion`.
fn set_controller(dependent: &mut Value, owner: &Value, api_version: &Value) {
    let metadata = &owner["metadata"];
    dependent["metadata"]["ownerReferences"] = json!([{
        "apiVersion": api_version, "kind": owner["kind"], "name": metadata["name"], "uid": metadata["uid"],
        "controller": true, "blockOwnerDeletion": true,
    }]);
}

#[tokio::test]
async fn owner_references_from_another_namespace_change_no_plan() {
    let deleted = |name: &str, finalizer: &str| {
        let mut object = object("ConfigMap", "a", name, Value::Null);
        object["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        object["metadata"]["finalizers"] = json!([finalizer]);
        object
    };
    let deployment = workload(
        "Deployment",
        "a",
        json!({"strategy": {"type": "Recreate"}, "template": {"metadata": {"labels": {"app": "w", "new": "1"}}}}),
    );
    let mut old = workload("ReplicaSet", "a", json!({"replicas": 0}));
    set_controller(&mut old, &deployment, &deployment["apiVersion"]);
    let victims = [
        deployment,
        old,
        object(
            "CronJob",
            "a",
            "w",
            json!({"schedule": "0 3 1 1 *", "jobTemplate": {}}),
        ),
        deleted("foreground", "foregroundDeletion"),
        deleted("orphan", "orphan"),
    ];
    let plans = async |objects: &[Value]| {
        let snapshot = cluster(&with_namespaces(objects)).await.0.snapshot();
        [
            ("deployment", "a/w"),
            ("replicaset", "a/w"),
            ("cronjob", "a/w"),
            // The garbage collector's keys are UIDs.
            ("garbage", "a-ConfigMap-foreground"),
            ("garbage", "a-ConfigMap-orphan"),
        ]
        .map(|(controller, key)| {
            decide(
                controller_named(controller),
                &snapshot,
                key,
                &Settings::default(),
            )
            .to_string()
        })
    };
    let undisturbed_plans = plans(&victims).await;
    for seed in 0..20 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut objects = victims.to_vec();
        for number in 0..8 {
            let kind = *["Pod", "Job", "ReplicaSet"].choose(random).unwrap();
            let spec = json!({"containers": [], "selector": {}, "template": {}});
            let mut foreign = object(kind, "b", &number.to_string(), spec);
            foreign["metadata"]["annotations"] =
                json!({"batch.kubernetes.io/cronjob-scheduled-timestamp": "2099-01-01T00:00:00Z"});
            let (owner, unknown) = (victims.choose(random).unwrap(), json!("unknown.example/v1"));
            let api_version = if random.random() {
                &owner["apiVersion"]
            } else {
                &unknown
            };
            set_controller(&mut foreign, owner, api_version);
            objects.push(foreign);
        }
        assert_eq!(plans(&objects).await, undisturbed_plans, "seed {seed}");
    }
}

#[tokio::test]
async fn a_disruption_budget_ignores_a_pods_owner_in_another_namespace() {
    let set = workload("ReplicaSet", "a", json!({"replicas": 4711}));
    let mut pod = object("Pod", "b", "p", json!({"containers": []}));
    set_controller(&mut pod, &set, &set["apiVersion"]);
    let budget = object(
        "PodDisruptionBudget",
        "b",
        "w",
        json!({"maxUnavailable": 1, "selector": {}}),
    );
    let snapshot = cluster(&with_namespaces(&[set, pod, budget]))
        .await
        .0
        .snapshot();
    let plan = decide(
        controller_named("disruption"),
        &snapshot,
        "b/w",
        &Settings::default(),
    );
    assert!(
        plan.to_string().contains("found no controllers for pod"),
        "{plan}"
    );
}
