//! Tests filtering, scoring and preemption. Each case gives the nodes, the pods on them and a
//! pending pod, and expects the chosen node or the message for an unschedulable pod.

use caravel_controllers::fake::FakeExecutor;
use caravel_store::Store;
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

use super::*;
use crate::cache::budgets::Budgets;
use crate::explain::explain;
use crate::preemption::{candidates, cheapest};
use crate::volumes::Volumes;

fn merged(mut base: Value, overrides: &Value) -> Value {
    if let (Some(base), Some(overrides)) = (base.as_object_mut(), overrides.as_object()) {
        for (key, value) in overrides {
            let member = merged(base.remove(key).unwrap_or(Value::Null), value);
            base.insert(key.clone(), member);
        }
        return Value::Object(base.clone());
    }
    overrides.clone()
}

fn node(name: &str, overrides: Value) -> Node {
    let base = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "10"}},
    });
    serde_json::from_value(merged(base, &overrides)).unwrap()
}

fn pod(name: &str, overrides: Value) -> PodView {
    let base = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "ns", "uid": name, "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "c"}]},
    });
    PodView::read(&serde_json::from_value::<Pod>(merged(base, &overrides)).unwrap())
}

fn cpu(cpu: &str) -> Value {
    json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}})
}

fn cluster(nodes: &[Node], placed: &[PodView]) -> Cluster {
    let mut cluster = Cluster::default();
    for node in nodes {
        cluster.set_node(node);
    }
    for pod in placed {
        cluster.set_pod(pod.info.clone());
    }
    cluster
}

/// Returns the name of the node that is chosen for the pod. If there is none, returns why the pod
/// is unschedulable, and which pods it would preempt.
fn decided(pod: &PodView, cluster: &Cluster) -> String {
    let profile = Profile::default();
    let (first_node, no_extenders) = (0, None);
    let mut first_of_tied = |_: usize| 0;
    match search(&profile, pod, cluster, first_node, no_extenders) {
        Ok(found) => best(
            &profile,
            pod,
            cluster,
            &found.nodes,
            no_extenders,
            &mut first_of_tied,
        )
        .name
        .clone(),
        Err(refusal) => {
            match candidates(
                &profile,
                pod,
                cluster,
                &refusal,
                &Budgets::default(),
                first_node,
            ) {
                Ok(found) => {
                    let victims = cheapest(found).unwrap();
                    let names: Vec<&str> = victims.pods.iter().map(|pod| &*pod.name.name).collect();
                    format!(
                        "{} (preempts {} on {})",
                        explain(&refusal, ""),
                        names.join(" "),
                        victims.node
                    )
                }
                Err(why) => explain(&refusal, &why),
            }
        }
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn unschedulable_messages_match_upstream() {
    let cordoned = json!({"spec": {"unschedulable": true, "taints": [{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]}});
    let tainted = json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoSchedule"}]}});
    let three = [
        node("a", json!({})),
        node("b", json!({})),
        node("c", json!({})),
    ];
    let ssd = json!({"metadata": {"labels": {"disk": "ssd"}}});
    let on = |name: &str, node: &str, overrides: Value| {
        pod(
            name,
            merged(overrides, &json!({"spec": {"nodeName": node}})),
        )
    };
    let port = json!({"spec": {"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]}});
    let required = |terms: Value| json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}}});
    let named = |name: &str| {
        required(
            json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}]),
        )
    };
    // A case is its name, the nodes, the pods on them, the pending pod, and the expected result.
    type Case = (&'static str, Vec<Node>, Vec<PodView>, Value, &'static str);
    let cases: Vec<Case> = vec![
        (
            "no nodes",
            vec![],
            vec![],
            json!({}),
            "no nodes available to schedule pods",
        ),
        (
            "no node has that much CPU",
            three.to_vec(),
            vec![],
            cpu("100"),
            "0/3 nodes are available: 3 Insufficient cpu. preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling.",
        ),
        (
            "the node is full, and has no pod of lower priority",
            vec![node("a", json!({}))],
            vec![on("x", "a", cpu("3"))],
            cpu("2"),
            "0/1 nodes are available: 1 Insufficient cpu. preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.",
        ),
        (
            "each node has a different reason",
            vec![
                node("a", cordoned.clone()),
                node("b", tainted),
                node("c", json!({})),
                node("d", ssd.clone()),
            ],
            vec![on("x", "d", cpu("4"))],
            merged(
                cpu("1"),
                &json!({"spec": {"nodeSelector": {"disk": "ssd"}}}),
            ),
            "0/4 nodes are available: 1 Insufficient cpu, 1 node(s) didn't match Pod's node affinity/selector, \
             1 node(s) had untolerated taint(s), 1 node(s) were unschedulable. preemption: 0/4 nodes are available: \
             1 No preemption victims found for incoming pod, 3 Preemption is not helpful for scheduling.",
        ),
        (
            "host ports",
            vec![node("a", json!({}))],
            vec![on("x", "a", port.clone())],
            port,
            "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports. \
             preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.",
        ),
        (
            "a DaemonSet's pod names its node",
            three.to_vec(),
            vec![],
            merged(cpu("100"), &named("b")),
            "0/3 nodes are available: 1 Insufficient cpu, 2 node(s) didn't satisfy plugin(s) [NodeAffinity]. \
             preemption: 0/3 nodes are available: 3 Preemption is not helpful for scheduling.",
        ),
        (
            "too many pods",
            vec![node("a", json!({"status": {"allocatable": {"pods": "1"}}}))],
            vec![on("x", "a", json!({}))],
            json!({}),
            "0/1 nodes are available: 1 Too many pods. preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.",
        ),
        (
            "a pod of lower priority is preempted",
            vec![node("a", json!({}))],
            vec![on("low", "a", cpu("2")), on("lower", "a", cpu("2"))],
            merged(cpu("2"), &json!({"spec": {"priority": 10}})),
            "0/1 nodes are available: 1 Insufficient cpu. (preempts lower on a)",
        ),
        (
            "preemptionPolicy Never preempts nothing",
            vec![node("a", json!({}))],
            vec![on("low", "a", cpu("4"))],
            merged(
                cpu("2"),
                &json!({"spec": {"priority": 10, "preemptionPolicy": "Never"}}),
            ),
            "0/1 nodes are available: 1 Insufficient cpu. preemption: not eligible due to preemptionPolicy=Never.",
        ),
        (
            "anti-affinity to a pod on the node",
            vec![node("a", json!({}))],
            vec![on("x", "a", json!({}))],
            json!({"spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
                {"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"}]}}}}),
            "0/1 nodes are available: 1 node(s) didn't match pod anti-affinity rules. \
             preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.",
        ),
        (
            "affinity to pods that do not exist",
            vec![node("a", json!({}))],
            vec![],
            json!({"spec": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
                {"labelSelector": {"matchLabels": {"app": "cache"}}, "topologyKey": "kubernetes.io/hostname"}]}}}}),
            "0/1 nodes are available: 1 node(s) didn't match pod affinity rules. \
             preemption: 0/1 nodes are available: 1 Preemption is not helpful for scheduling.",
        ),
        (
            "a topology spread constraint",
            vec![
                node("a", json!({})),
                node("b", json!({"spec": {"unschedulable": true}})),
            ],
            vec![on("x", "a", json!({}))],
            json!({"spec": {"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
                "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]}}),
            "0/2 nodes are available: 1 node(s) didn't match pod topology spread constraints, 1 node(s) were unschedulable. \
             preemption: 0/2 nodes are available: 1 No preemption victims found for incoming pod, 1 Preemption is not helpful for scheduling.",
        ),
        (
            "an empty spread selector counts no pods",
            vec![
                node("a", json!({})),
                node("b", json!({"spec": {"unschedulable": true}})),
            ],
            vec![on("x", "a", json!({}))],
            json!({"spec": {"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
                "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}}]}}),
            "a",
        ),
    ];
    for (name, nodes, placed, pending, expected) in cases {
        assert_eq!(
            decided(&pod("p", pending), &cluster(&nodes, &placed)),
            expected,
            "{name}"
        );
    }
}

#[test]
fn the_node_with_the_best_score_is_chosen() {
    let labelled = |name: &str, labels: Value| node(name, json!({"metadata": {"labels": labels}}));
    let on = |name: &str, node: &str, overrides: Value| {
        pod(
            name,
            merged(overrides, &json!({"spec": {"nodeName": node}})),
        )
    };
    let mut with_peers = pod("p", json!({}));
    // `peer_selector` selects the pods of the same Service, which the scheduler spreads by default.
    with_peers.peer_selector = Some(caravel_api::selector::Selector::parse("app=web").unwrap());
    let prefers = json!({"spec": {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 1, "preference": {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}}]}}}});
    let near_cache = json!({"spec": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": "cache"}}, "topologyKey": "zone"}]}}}});
    let cache = |node: &str| {
        on(
            "cache",
            node,
            json!({"metadata": {"labels": {"app": "cache"}}}),
        )
    };
    let prefer_no_schedule =
        json!({"spec": {"taints": [{"key": "k", "effect": "PreferNoSchedule"}]}});
    // A case is its name, the nodes, the pods on them, the pending pod, and the expected result.
    type Case = (&'static str, Vec<Node>, Vec<PodView>, PodView, &'static str);
    let cases: Vec<Case> = vec![
        (
            "the less allocated node",
            vec![node("a", json!({})), node("b", json!({}))],
            vec![on("x", "a", cpu("1"))],
            pod("p", cpu("1")),
            "b",
        ),
        (
            "the node that matches the preferred affinity",
            vec![node("a", json!({})), labelled("b", json!({"disk": "ssd"}))],
            vec![],
            pod("p", prefers),
            "b",
        ),
        (
            "the node without a PreferNoSchedule taint",
            vec![node("a", prefer_no_schedule), node("b", json!({}))],
            vec![],
            pod("p", json!({})),
            "b",
        ),
        (
            "the node without a pod of the same Service",
            vec![node("a", json!({})), node("b", json!({}))],
            vec![
                on("x", "a", json!({})),
                on("y", "b", json!({"metadata": {"labels": {"app": "other"}}})),
            ],
            with_peers,
            "b",
        ),
        (
            "the zone that the pod affinity requires",
            vec![
                labelled("a", json!({"zone": "1"})),
                labelled("b", json!({"zone": "2"})),
            ],
            vec![cache("b")],
            pod("p", near_cache.clone()),
            "b",
        ),
        (
            "a pod whose affinity matches only itself can be scheduled",
            vec![labelled("a", json!({"zone": "1"}))],
            vec![],
            pod(
                "p",
                merged(
                    near_cache,
                    &json!({"metadata": {"labels": {"app": "cache"}}}),
                ),
            ),
            "a",
        ),
    ];
    for (name, nodes, placed, pending, expected) in cases {
        assert_eq!(
            decided(&pending, &cluster(&nodes, &placed)),
            expected,
            "{name}"
        );
    }
}

#[test]
fn an_assumed_pod_reserves_its_resources_until_it_is_forgotten() {
    let mut cluster = cluster(&[node("a", json!({}))], &[]);
    let (first, second) = (pod("first", cpu("3")), pod("second", cpu("3")));
    cluster.assume(&first, "a");
    // An event that shows the pod without a node changes nothing.
    cluster.set_pod(first.info.clone());
    assert!(decided(&second, &cluster).contains("Insufficient cpu"));
    cluster.forget(&first.name);
    assert_eq!(decided(&second, &cluster), "a");
}

#[test]
fn a_nomination_reserves_capacity_against_equal_or_lower_priority() {
    let mut cluster = cluster(&[node("a", json!({}))], &[]);
    let important = pod(
        "important",
        merged(cpu("3"), &json!({"spec": {"priority": 10}})),
    );
    cluster.nominate(&important, "a");
    assert!(decided(&pod("p", cpu("2")), &cluster).contains("Insufficient cpu"));
    assert_eq!(decided(&important, &cluster), "a");
    assert_eq!(
        decided(
            &pod("more", merged(cpu("2"), &json!({"spec": {"priority": 11}}))),
            &cluster
        ),
        "a"
    );
    cluster.forget_nomination(&important.name);
    assert_eq!(decided(&pod("p", cpu("2")), &cluster), "a");
}

#[test]
fn in_a_large_cluster_the_search_stops_at_enough_feasible_nodes() {
    // Each case has the number of nodes, and the number of feasible nodes at which the search stops
    // with the default percentage (0).
    let cases = [
        (1, 1),
        (99, 99),
        (100, 100),
        (1000, 420),
        (5000, 500),
        (10000, 500),
    ];
    for (nodes, expected) in cases {
        assert_eq!(enough(nodes, 0), expected, "{nodes}");
    }
}

/// Once the deadline of a scheduling attempt has passed, the filters run on no more nodes.
#[test]
fn a_scheduling_attempt_stops_filtering_nodes_after_its_deadline() {
    let cluster = cluster(&[node("a", json!({}))], &[]);
    let mut late = pod("late", json!({}));
    assert_eq!(decided(&late, &cluster), "a");
    late.deadline.0 = Some(std::time::Instant::now());
    let refusal = search(&Profile::default(), &late, &cluster, 0, None)
        .err()
        .unwrap();
    assert!(refusal.verdicts.is_empty());
}

#[tokio::test]
async fn a_new_local_volume_gets_another_node_if_a_nominated_pod_fills_the_best_one() {
    // Only node `a` reports its disk, so the volume fits best there.
    let disks = r#"{"": {"device": 1, "capacity": 100, "available": 100}}"#;
    let store = Store::memory().await.unwrap();
    let executor = FakeExecutor::new(store.clone());
    for object in [
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a", "annotations": {"caravel.io/local-path-space": disks}}}),
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local"}, "provisioner": "rancher.io/local-path", "volumeBindingMode": "WaitForFirstConsumer"}),
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "c", "namespace": "ns"}, "spec": {"storageClassName": "local", "resources": {"requests": {"storage": "1"}}}}),
    ] {
        executor.put(&object).await.unwrap();
    }
    let with_claim: Pod = serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "ns"},
        "spec": {"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]},
    }))
    .unwrap();
    let is_taken = |_: &str| false;
    let mut pending = pod("p", cpu("1"));
    pending.volumes = Volumes::read(&with_claim, &store.snapshot(), &is_taken).unwrap();
    let mut cluster = cluster(&[node("b", json!({})), node("a", json!({}))], &[]);
    assert_eq!(decided(&pending, &cluster), "a");
    cluster.nominate(&pod("nominated", cpu("4")).info, "a");
    assert_eq!(decided(&pending, &cluster), "b");
}
