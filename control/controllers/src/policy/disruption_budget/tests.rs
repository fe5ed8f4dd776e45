//! Tests the status and the Events of a PodDisruptionBudget for each combination of pods and their
//! controllers.

use serde_json::{Value, json};

use super::CONTROLLER;
use crate::testing::{NOW, cluster, decide};
use crate::{Action, Plan};

const OWNERS: &str = "
{apiVersion: apps/v1, kind: ReplicaSet, metadata: {namespace: a, name: set, uid: set}, spec: {replicas: 4}}
---
{apiVersion: v1, kind: ReplicationController, metadata: {namespace: a, name: rc, uid: rc}, spec: {replicas: 3}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {namespace: a, name: db, uid: db}, spec: {replicas: 5}}
---
{apiVersion: batch/v1, kind: Job, metadata: {namespace: a, name: job, uid: job}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {namespace: a, name: web, uid: web}, spec: {replicas: 6}}";

fn controlled_by(api_version: &str, kind: &str, uid: &str) -> Value {
    json!([{"apiVersion": api_version, "kind": kind, "name": uid, "uid": uid, "controller": true}])
}

/// Builds a pod from a word that names its controller, such as `db`. A `bare` pod has none. A
/// trailing `?` makes the pod unready, and a `!` makes it terminating.
fn pod(number: usize, word: &str) -> String {
    let owners = match word.trim_end_matches(['?', '!']) {
        "bare" => Value::Null,
        "rc" => controlled_by("v1", "ReplicationController", "rc"),
        "db" => controlled_by("apps/v1", "StatefulSet", "db"),
        "job" => controlled_by("batch/v1", "Job", "job"),
        "old-group" => controlled_by("extensions/v1beta1", "ReplicaSet", "set"),
        "wrong-group" => controlled_by("example.com/v1", "ReplicaSet", "set"),
        "wrong-kind" => controlled_by("apps/v1", "ReplicaSet", "db"),
        // Any other word names a ReplicaSet, which need not exist.
        set => controlled_by("apps/v1", "ReplicaSet", set),
    };
    let ready = if word.ends_with('?') { "False" } else { "True" };
    let deleted = word.ends_with('!').then_some(NOW);
    let metadata = json!({"namespace": "a", "name": format!("p{number}"), "ownerReferences": owners, "deletionTimestamp": deleted});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": ready}]}}).to_string()
}

fn budget(name: &str, spec: &str, status: &str) -> String {
    format!(
        "{{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {{namespace: a, name: {name}}}, spec: {{selector: {{}}, {spec}}}, status: {{{status}}}}}"
    )
}

/// Reconciles the budget `b` and returns the writes that it plans. `pods` has one word for each
/// pod, as [`pod`] reads them.
async fn reconcile(budgets: &[String], pods: &str) -> Plan {
    let sets = [
        ("web-1", controlled_by("apps/v1", "Deployment", "web")),
        (
            "web-2",
            controlled_by("extensions/v1beta1", "Deployment", "web"),
        ),
        (
            "web-3",
            controlled_by("example.com/v1", "Deployment", "web"),
        ),
        (
            "orphaned",
            controlled_by("apps/v1", "Deployment", "deleted"),
        ),
    ];
    let mut objects = Vec::from(sets.map(|(name, owners)| {
        let metadata = json!({"namespace": "a", "name": name, "uid": name, "ownerReferences": owners});
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": metadata, "spec": {"replicas": 2}}).to_string()
    }));
    objects.push(OWNERS.to_owned());
    objects.extend_from_slice(budgets);
    objects.extend(
        pods.split_whitespace()
            .enumerate()
            .map(|(number, word)| pod(number, word)),
    );
    let (store, _) = cluster(&objects).await;
    decide(&CONTROLLER, &store.snapshot(), "a/b", &Default::default())
}

fn status(plan: &Plan) -> Value {
    match &plan.actions[0] {
        Action::UpdateStatus { object, .. } => object.to_value()["status"].take(),
        _ => panic!("{plan}"),
    }
}

/// The expected, desired and healthy pods, and the allowed disruptions.
fn counts(plan: &Plan) -> [i64; 4] {
    [
        "expectedPods",
        "desiredHealthy",
        "currentHealthy",
        "disruptionsAllowed",
    ]
    .map(|field| status(plan)[field].as_i64().unwrap_or(0))
}

/// The reasons of the planned Events.
fn reasons(plan: &Plan) -> String {
    let text = plan.to_string();
    let events = text
        .lines()
        .filter_map(|line| line.strip_prefix("event ")?.split([' ', ':']).nth(1));
    Vec::from_iter(events).join(" ")
}

#[tokio::test]
async fn counts_follow_the_pods_and_their_controllers() {
    const FAILED: &str = "CalculateExpectedPodCountFailed";
    // The columns are the budget's spec, the pods, the counts, and the reasons of the Events.
    // The counts are [expectedPods, desiredHealthy, currentHealthy, disruptionsAllowed].
    #[rustfmt::skip]
    let cases = [
        // With an absolute `minAvailable`, the expected pods are those that exist.
        ("minAvailable: 2", "", [0, 2, 0, 0], "NoPods"),
        ("minAvailable: 2", "bare bare", [2, 2, 2, 0], ""),
        ("minAvailable: 2", "bare bare bare", [3, 2, 3, 1], ""),
        ("minAvailable: 2", "bare bare bare? bare!", [4, 2, 2, 0], ""),
        ("minAvailable: 1", "set set set", [3, 1, 3, 2], ""),
        ("minAvailable: 1", "job job", [2, 1, 2, 1], ""),
        // Otherwise they are the sum of the controllers' replicas: 4 for `set`, 3 for `rc`, and 5
        // for `db`. Percentages are rounded up.
        ("minAvailable: 30%", "", [0, 0, 0, 0], "NoPods"),
        ("minAvailable: 30%", "set set set", [4, 2, 3, 1], ""),
        ("minAvailable: 30%", "bare", [0, 0, 1, 0], "UnmanagedPods"),
        ("minAvailable: 50%", "rc rc rc", [3, 2, 3, 1], ""),
        ("minAvailable: 50%", "rc rc rc bare", [3, 2, 4, 2], "UnmanagedPods"),
        ("minAvailable: 50%", "db db db?", [5, 3, 2, 0], ""),
        ("minAvailable: 50%", "rc rc rc set set set?", [7, 4, 5, 1], ""),
        ("maxUnavailable: 1", "", [0, 0, 0, 0], "NoPods"),
        ("maxUnavailable: 1", "bare", [0, 0, 1, 0], "UnmanagedPods"),
        ("maxUnavailable: 1", "set set set", [4, 3, 3, 0], ""),
        ("maxUnavailable: 30%", "set set set", [4, 2, 3, 1], ""),
        ("maxUnavailable: 9", "set set set", [4, 0, 3, 3], ""),
        // An owner reference may use the former API group `extensions`.
        ("maxUnavailable: 1", "old-group", [4, 3, 1, 0], ""),
        // Two ReplicaSets of one Deployment count once, with the Deployment's 6 replicas.
        ("maxUnavailable: 1", "web-1 web-2", [6, 5, 2, 0], ""),
        // A ReplicaSet counts with its own 2 replicas if its owner is of another group or is gone.
        ("maxUnavailable: 1", "web-3", [2, 1, 1, 0], ""),
        ("maxUnavailable: 1", "orphaned orphaned", [2, 1, 2, 1], ""),
        // These controllers do not exist, or have no number of replicas.
        ("maxUnavailable: 1", "deleted", [0; 4], FAILED),
        ("maxUnavailable: 1", "job", [0; 4], FAILED),
        ("maxUnavailable: 1", "wrong-group", [0; 4], FAILED),
        ("maxUnavailable: 1", "wrong-kind", [0; 4], FAILED),
        // A budget without a limit allows no disruption.
        ("", "bare", [0, 0, 1, 0], ""),
    ];
    for (spec, pods, expected, events) in cases {
        let plan = reconcile(&[budget("b", spec, "")], pods).await;
        assert_eq!(
            (counts(&plan), &*reasons(&plan)),
            (expected, events),
            "{spec} of {pods}"
        );
    }
}

#[tokio::test]
async fn an_error_in_counting_pods_allows_no_disruption_and_keeps_the_last_counts() {
    let last = "expectedPods: 4, desiredHealthy: 3, currentHealthy: 4, disruptionsAllowed: 1";
    let plan = reconcile(&[budget("b", "maxUnavailable: 1", last)], "set job").await;
    assert_eq!(counts(&plan), [4, 3, 4, 0]);
    assert_eq!(
        status(&plan)["conditions"][0]["message"],
        "jobs.batch does not implement the scale subresource"
    );
}

#[tokio::test]
async fn a_disrupted_pod_is_unhealthy_for_two_minutes() {
    // It is now 00:01:00. `p0` was evicted a minute ago. `p1` was evicted three minutes ago and
    // still exists. `p2` is terminating, and `gone` does not exist.
    let recent = "2026-01-01T00:00:00Z";
    let listed = format!(
        "disruptedPods: {{p0: '{recent}', p1: '2025-12-31T23:58:00Z', p2: '{recent}', gone: '{recent}'}}"
    );
    let plan = reconcile(
        &[budget("b", "minAvailable: 0", &listed)],
        "bare bare bare!",
    )
    .await;
    // Only `p1` is healthy. Its eviction has expired without a deletion, which causes the Event.
    assert_eq!(status(&plan)["disruptedPods"], json!({"p0": recent}));
    assert_eq!(
        (counts(&plan), &*reasons(&plan)),
        ([3, 0, 1, 1], "NotDeleted")
    );
    assert_eq!(plan.again_at, "2026-01-01T00:02:00Z".parse().ok());
}

#[tokio::test]
async fn overlapping_budgets_are_reported_once() {
    let budgets = ["b", "c"].map(|name| budget(name, "minAvailable: 1", ""));
    assert_eq!(
        reasons(&reconcile(&budgets, "bare bare").await),
        "MultiplePodDisruptionBudgets"
    );
}
