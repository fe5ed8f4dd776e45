//! Tests which pods a ReplicaSet deletes after its autoscaler has scaled in.

use serde_json::json;

use super::tests::fixture;
use super::*;
use crate::settings::Settings;

const REPLICA_SET: &str = "
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: web, namespace: a, uid: r}
spec: {replicas: 6, selector: {matchLabels: {app: web}}, template: {}}
";
const AUTOSCALER: &str = "
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web, namespace: a, uid: h}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: ReplicaSet, name: web}
  maxReplicas: 6
  metrics: [{type: Pods, pods: {metric: {name: jobs}, target: {type: AverageValue, averageValue: '1'}}}]
";

struct TestPod {
    name: &'static str,
    deletion_cost: i32,
    /// The pod's value of the autoscaler's metric.
    jobs: &'static str,
}

#[rustfmt::skip] // a table
const PODS: [TestPod; 6] = [
    TestPod { name: "serving", deletion_cost: 0, jobs: "0" },
    TestPod { name: "loaded", deletion_cost: 0, jobs: "900m" },
    TestPod { name: "finished", deletion_cost: 0, jobs: "0" },
    TestPod { name: "idle", deletion_cost: 0, jobs: "50m" },
    TestPod { name: "cheap", deletion_cost: -1, jobs: "0" },
    TestPod { name: "costly", deletion_cost: 1, jobs: "0" },
];

/// A pod's IP address ends in its index in `PODS`.
fn ip_of(name: &str) -> [u8; 4] {
    let index = PODS.iter().position(|pod| pod.name == name).unwrap();
    [192, 0, 2, u8::try_from(index).unwrap()]
}

#[tokio::test(start_paused = true)]
async fn idle_pods_are_deleted_first_unless_a_deletion_cost_says_otherwise() {
    let mut objects = vec![REPLICA_SET.to_owned(), AUTOSCALER.to_owned()];
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "r", "controller": true});
    for (index, test_pod) in PODS.into_iter().enumerate() {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": test_pod.name, "namespace": "a", "uid": format!("p{index}"), "labels": {"app": "web"}, "ownerReferences": [owner],
                "annotations": {"controller.kubernetes.io/pod-deletion-cost": test_pod.deletion_cost.to_string()}},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"phase": "Running", "podIPs": [{"ip": format!("192.0.2.{index}")}]},
        });
        objects.push(pod.to_string());
    }
    let fixture = fixture(&objects).await;
    let items = PODS.map(|TestPod { name, jobs, .. }| json!({"describedObject": {"name": name}, "timestamp": crate::testing::NOW, "value": jobs}));
    fixture
        .api
        .set_response("/apis/custom.metrics.k8s.io", json!({"items": items}));
    fixture
        .until("one replica", |_| {
            *fixture.api.written_replicas.lock() == [1]
        })
        .await;

    let settings = Settings {
        busy_pods: fixture.signals.busy_pods.clone(),
        ..Settings::default()
    };
    // Each node's Ingress proxy reports the pod to which it has open requests. The second report of
    // `n1` replaces its first, so the pod `finished` is idle again.
    for (node, pod_name) in [("n1", "finished"), ("n1", "serving"), ("n2", "cheap")] {
        settings
            .busy_pods
            .report(node, [ip_of(pod_name).into()].into());
    }
    // Returns the pods that the ReplicaSet controller would delete, in order.
    let deleted = || {
        let controller = &crate::workload::replica_set::CONTROLLER;
        let plan =
            crate::testing::decide(controller, &fixture.store.snapshot(), "a/web", &settings);
        Vec::from_iter(plan.actions.into_iter().filter_map(|action| match action {
            Action::Delete { name, .. } => Some(name.name),
            _ => None,
        }))
    };
    // The lowest deletion cost comes first, although that pod is serving. Among equal costs, idle
    // pods come first, then those with load, and then those with open requests.
    assert_eq!(
        deleted(),
        ["cheap", "finished", "idle", "loaded", "serving"]
    );
    // Once the reports and measurements have expired, only the deletion costs matter.
    sleep(Duration::from_secs(60)).await;
    assert_eq!(
        deleted(),
        ["cheap", "serving", "loaded", "finished", "idle"]
    );
    fixture.stop().await;
}
