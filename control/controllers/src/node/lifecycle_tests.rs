//! Tests the heartbeats, taints and labels of nodes, and the eviction of their pods.

use std::time::Duration;

use caravel_api::time;
use serde_json::{Value, json};

use super::{health, taint_eviction};
use crate::testing::{NOW, cluster, decide, decide_deferred, name, now};
use crate::{Action, Controller, Outcomes, Plan, ReconcileContext, Settings};

const LEASE: &str = "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: m, namespace: kube-node-lease}}";

// `decide_deferred` runs one reconcile. Its first argument is the age of the objects in seconds.
const JUST_CHANGED: i64 = 0;
const LONG_UNCHANGED: i64 = 900;

/// Builds a node from words: conditions like `Ready=False`, taints like `not-ready:NoExecute`,
/// labels like `example.com/label=value`, and `cordoned`.
fn node(name: &str, words: &str) -> String {
    let (mut labels, mut taints, mut conditions) = (json!({}), Vec::new(), Vec::new());
    for word in words.split_whitespace() {
        match (word.split_once('='), word.split_once(':')) {
            (Some((key, value)), _) if key.contains('/') => labels[key] = value.into(),
            (Some((kind, status)), _) => conditions.push(json!({"type": kind, "status": status})),
            (_, Some((key, effect))) => taints.push(json!({"key": format!("node.kubernetes.io/{key}"), "effect": effect, "timeAdded": NOW})),
            _ => assert_eq!(word, "cordoned"),
        }
    }
    json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels},
        "spec": {"taints": taints, "unschedulable": words.contains("cordoned")}, "status": {"conditions": conditions},
    })
    .to_string()
}

/// Simulates that `seconds` pass after the reconcile that returned `plan`. Returns the input for
/// the next reconcile, in which each of the plan's timers has run for that long.
fn with_timers_at(seconds: u64, plan: Plan) -> Outcomes {
    let waited = plan
        .running_timers
        .into_iter()
        .map(|what| (what, Duration::from_secs(seconds)));
    Outcomes {
        timer_elapsed: waited.collect(),
        ..Outcomes::default()
    }
}

/// Reconciles twice, `seconds` apart, and returns the second plan.
async fn second_plan(seconds: u64, controller: &Controller, key: &str, objects: &[String]) -> Plan {
    let snapshot = cluster(objects).await.0.snapshot();
    let settings = Settings::default();
    let last = with_timers_at(seconds, decide(controller, &snapshot, key, &settings));
    decide_deferred(JUST_CHANGED, &last, controller, &snapshot, key, &settings)
}

/// The object that the plan's first action writes, or null.
fn written(plan: &Plan) -> Value {
    match plan.actions.first() {
        Some(Action::Update { object, .. } | Action::UpdateStatus { object, .. }) => {
            object.to_value()
        }
        _ => Value::Null,
    }
}

#[tokio::test]
async fn only_the_lease_and_the_ready_condition_are_heartbeats() {
    const AHEAD: &str = "2027-01-01T00:00:00Z";
    const BEHIND: &str = "2025-01-01T00:00:00Z";
    struct Case {
        label: &'static str,
        /// The Ready condition's `lastHeartbeatTime`, if there is such a condition.
        heartbeat: Option<&'static str>,
        /// The seconds since `heartbeat` changed.
        heartbeat_age: u64,
        /// The seconds since the last write to the Node.
        node_age: i64,
        /// The seconds since the Lease changed, if there is one.
        lease_age: Option<i64>,
        /// The reason with which Ready becomes Unknown.
        expected: Option<&'static str>,
    }
    const ALIVE: Option<&str> = None;
    // A node is alive as long as either kind of heartbeat is at most 50 s old, the grace period.
    #[rustfmt::skip]
    let cases = [
        Case { label: "new", heartbeat: None, heartbeat_age: 5, node_age: 5, lease_age: None, expected: ALIVE },
        Case { label: "new, with a Lease", heartbeat: None, heartbeat_age: 5, node_age: 5, lease_age: Some(5), expected: ALIVE },
        Case { label: "never reported", heartbeat: None, heartbeat_age: 61, node_age: 61, lease_age: None, expected: Some("NodeStatusNeverUpdated") },
        Case { label: "only renews its Lease", heartbeat: None, heartbeat_age: 900, node_age: 900, lease_age: Some(5), expected: ALIVE },
        Case { label: "stopped renewing its Lease", heartbeat: None, heartbeat_age: 900, node_age: 900, lease_age: Some(61), expected: Some("NodeStatusNeverUpdated") },
        Case { label: "an old status", heartbeat: Some(NOW), heartbeat_age: 900, node_age: 900, lease_age: Some(5), expected: ALIVE },
        Case { label: "an expired Lease", heartbeat: Some(NOW), heartbeat_age: 5, node_age: 5, lease_age: Some(900), expected: ALIVE },
        Case { label: "an expired Lease, and a slow clock", heartbeat: Some(BEHIND), heartbeat_age: 5, node_age: 5, lease_age: Some(900), expected: ALIVE },
        Case { label: "both expired", heartbeat: Some(NOW), heartbeat_age: 51, node_age: 51, lease_age: Some(51), expected: Some("NodeStatusUnknown") },
        Case { label: "no Lease", heartbeat: Some(NOW), heartbeat_age: 50, node_age: 50, lease_age: None, expected: ALIVE },
        Case { label: "a write to the Node is not a heartbeat", heartbeat: Some(NOW), heartbeat_age: 51, node_age: 1, lease_age: None, expected: Some("NodeStatusUnknown") },
        Case { label: "nor is a heartbeat time in the future", heartbeat: Some(AHEAD), heartbeat_age: 51, node_age: 1, lease_age: Some(51), expected: Some("NodeStatusUnknown") },
    ];
    for Case {
        label,
        heartbeat,
        heartbeat_age,
        node_age,
        lease_age,
        expected,
    } in cases
    {
        let conditions = heartbeat
            .map(|at| json!([{"type": "Ready", "status": "True", "lastHeartbeatTime": at}]));
        let lease = lease_age.map(|_| LEASE);
        let (store, executor) = cluster(lease.as_slice()).await;
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "m"}, "status": {"conditions": conditions}});
        let node_revision = executor.put(&node).await.unwrap();
        let settings = &Settings::default();
        let context = ReconcileContext {
            last: &with_timers_at(
                heartbeat_age,
                decide(&health::CONTROLLER, &store.snapshot(), "m", settings),
            ),
            now: now(),
            settings,
            // This server has been the leader for 900 s. `first_seen` returns when it first saw a
            // revision.
            leader_since: time::after(now(), -900),
            first_seen: &|revision| {
                let age: i64 = if revision == node_revision {
                    node_age
                } else {
                    lease_age.unwrap_or(900)
                };
                time::after(now(), -age)
            },
        };
        let plan =
            (health::CONTROLLER.reconcile)(&store.snapshot().into(), &name("m"), &context).unwrap();
        assert_eq!(
            written(&plan)["status"]["conditions"][0]["reason"].as_str(),
            expected,
            "{label}"
        );
    }
}

#[tokio::test]
async fn a_node_has_the_grace_period_to_replace_a_deleted_lease() {
    let node = node("m", "Ready=True");
    let mut plan = second_plan(
        0,
        &health::CONTROLLER,
        "m",
        &[node.clone(), LEASE.to_owned()],
    )
    .await;
    let snapshot = cluster(&[node]).await.0.snapshot();
    // The Lease is now deleted. In each step, the timers of the previous plan have run for
    // `seconds`. The first step only notices the deletion, and starts the grace period of 50 s.
    for (seconds, is_alive) in [(900, true), (50, true), (51, false)] {
        plan = decide_deferred(
            LONG_UNCHANGED,
            &with_timers_at(seconds, plan),
            &health::CONTROLLER,
            &snapshot,
            "m",
            &Settings::default(),
        );
        assert_eq!(plan.actions.is_empty(), is_alive, "{seconds} s");
    }
}

#[tokio::test]
async fn a_new_leader_gives_many_nodes_longer_to_reconnect() {
    let nodes = Vec::from_iter((0..500).map(|index| node(&format!("n{index}"), "Ready=True")));
    let snapshot = cluster(&nodes).await.0.snapshot();
    let (controller, settings) = (&health::CONTROLLER, &Settings::default());
    // The grace period of 50 s grows by 10 s for every 500 nodes.
    for (seconds, is_alive) in [(60, true), (61, false)] {
        let last = with_timers_at(seconds, decide(controller, &snapshot, "n0", settings));
        let plan = decide_deferred(LONG_UNCHANGED, &last, controller, &snapshot, "n0", settings);
        assert_eq!(plan.actions.is_empty(), is_alive, "{seconds} s");
    }
}

#[tokio::test]
async fn taints_follow_the_conditions_and_the_zone() {
    const UP: &str = "Ready=True";
    const DOWN: &str = "Ready=False";
    const KEEPS_PODS: &str = "not-ready:NoSchedule";
    const EVICTS: &str = "not-ready:NoSchedule not-ready:NoExecute";
    const UNREACHABLE: &str = "unreachable:NoSchedule unreachable:NoExecute";
    // The columns are the node, the other nodes, the seconds since the node's first reconcile, and
    // its expected taints. Unready nodes queue for the NoExecute taint: each zone taints one node
    // every 10 s. The other nodes are ahead in that queue, because their names sort first.
    #[rustfmt::skip]
    let cases: [(&str, &[&str], u64, &str); _] = [
        ("Ready=True NetworkUnavailable=True", &[], 0, "network-unavailable:NoSchedule"),
        ("Ready=True MemoryPressure=True DiskPressure=Unknown", &[], 0, "memory-pressure:NoSchedule"),
        ("Ready=True cordoned unreachable:NoExecute", &[], 0, "unschedulable:NoSchedule"),
        ("cordoned", &[UP], 0, "unschedulable:NoSchedule"),
        (DOWN, &[UP], 0, EVICTS),
        ("Ready=Unknown", &[UP], 0, UNREACHABLE),
        // Replacing one NoExecute taint with the other does not wait for the rate limit.
        ("Ready=False unreachable:NoExecute", &[UP], 0, EVICTS),
        ("Ready=Unknown not-ready:NoExecute", &[UP, DOWN, DOWN], 0, UNREACHABLE),
        // If no node is ready, evictions are suspended. A node with `exclude-disruption` does not
        // count as a ready node, but can still get the NoExecute taint itself.
        ("Ready=False not-ready:NoExecute", &[DOWN], 0, KEEPS_PODS),
        (DOWN, &["Ready=True node.kubernetes.io/exclude-disruption="], 0, KEEPS_PODS),
        ("Ready=False node.kubernetes.io/exclude-disruption=", &[UP], 0, EVICTS),
        // A small zone stops evicting once more than two nodes, and at least 55%, are unready.
        // Nodes without a condition ("") count as unready, but are not in the queue.
        (DOWN, &[UP, "", ""], 0, KEEPS_PODS),
        (DOWN, &[UP, ""], 0, EVICTS),
        // The nodes ahead are not reconciled in this test, so they never get their taint. Each
        // still delays this node by only 10 s.
        (DOWN, &[UP, DOWN], 9, KEEPS_PODS),
        (DOWN, &[UP, DOWN], 10, EVICTS),
        (DOWN, &[UP, UP, UP, DOWN, DOWN], 10, KEEPS_PODS),
        (DOWN, &[UP, UP, UP, DOWN, DOWN], 20, EVICTS),
        // A node in another zone has its own queue.
        ("Ready=False topology.kubernetes.io/region=r", &[UP, DOWN], 0, EVICTS),
        ("Ready=False failure-domain.beta.kubernetes.io/zone=z", &[UP, DOWN], 0, EVICTS),
    ];
    for (words, others, seconds, expected) in cases {
        let mut nodes = vec![node("m", words)];
        nodes.extend(
            others
                .iter()
                .zip('a'..)
                .map(|(words, name)| node(&name.to_string(), words)),
        );
        let plan = second_plan(seconds, &health::CONTROLLER, "m", &nodes).await;
        let node = written(&plan);
        let taints = node["spec"]["taints"].as_array().unwrap().iter();
        let taints =
            Vec::from_iter(taints.map(|taint| format!("{}:{}", taint["key"], taint["effect"])))
                .join(" ");
        assert_eq!(
            taints.replace("node.kubernetes.io/", "").replace('"', ""),
            expected,
            "{words} beside {others:?} after {seconds} s"
        );
    }
}

#[tokio::test]
async fn beta_labels_follow_the_stable_ones() {
    // Each case has the node's labels, and the value written to the beta label, if there is a
    // write.
    for (labels, expected) in [
        ("", None),
        ("beta.kubernetes.io/arch=amd64", None),
        ("kubernetes.io/arch=arm64", Some("arm64")),
        (
            "kubernetes.io/arch=arm64 beta.kubernetes.io/arch=amd64",
            Some("arm64"),
        ),
        (
            "kubernetes.io/arch=arm64 beta.kubernetes.io/arch=arm64",
            None,
        ),
    ] {
        let plan = second_plan(0, &health::CONTROLLER, "m", &[node("m", labels)]).await;
        assert_eq!(
            written(&plan)["metadata"]["labels"]["beta.kubernetes.io/arch"].as_str(),
            expected,
            "{labels}"
        );
    }
}

#[tokio::test]
async fn a_pod_is_evicted_by_the_first_taint_that_it_no_longer_tolerates() {
    const TERMINATING: &str = "deletionTimestamp: 2026-01-01T00:00:00Z";
    const FOR_EVER: Option<i64> = None;
    type Tolerated = &'static [Option<i64>];
    // The node `m` has the NoExecute taints `a` and `b`. The columns are the pod's node, its
    // metadata, its `tolerationSeconds` for `a` and `b`, the seconds passed, and whether it is
    // evicted.
    #[rustfmt::skip]
    let cases: [(&str, &str, Tolerated, u64, bool); _] = [
        // The pod is not scheduled, or its node does not exist.
        ("null", "", &[], 0, false),
        ("deleted", "", &[], 0, false),
        // The pod tolerates neither taint, or only `a`.
        ("m", "", &[], 0, true),
        ("m", "", &[FOR_EVER], 0, true),
        // The pod tolerates both taints, and the shorter toleration decides.
        ("m", "", &[FOR_EVER, FOR_EVER], 900, false),
        ("m", "", &[FOR_EVER, Some(0)], 0, true),
        ("m", "", &[Some(5), FOR_EVER], 4, false),
        ("m", "", &[Some(5), FOR_EVER], 5, true),
        ("m", "", &[Some(100), Some(5)], 5, true),
        ("m", "", &[Some(i64::MAX), FOR_EVER], 900, false),
        ("m", TERMINATING, &[], 0, true),
        ("m", TERMINATING, &[Some(5), FOR_EVER], 4, false),
    ];
    for (node_name, metadata, tolerated, seconds, expected) in cases {
        let toleration = |(seconds, key)| json!({"key": format!("node.kubernetes.io/{key}"), "operator": "Exists", "tolerationSeconds": seconds});
        let tolerations = Value::from_iter(tolerated.iter().zip('a'..).map(toleration));
        let pod = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, generation: 3, {metadata}}}, spec: {{nodeName: {node_name}, tolerations: {tolerations}}}}}"
        );
        let objects = [pod, node("m", "a:NoExecute b:NoExecute c:NoSchedule")];
        let plan = second_plan(seconds, &taint_eviction::CONTROLLER, "a/p", &objects).await;
        let condition = &written(&plan)["status"]["conditions"][0];
        let is_marked =
            condition["reason"] == "DeletionByTaintManager" && condition["observedGeneration"] == 3;
        let is_deleted = plan.to_string().contains("delete pod");
        assert_eq!(
            [is_marked, is_deleted],
            [expected; 2],
            "{} after {seconds} s",
            objects[0]
        );
    }
}
