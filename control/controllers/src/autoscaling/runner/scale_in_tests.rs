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
/// Each pod's name, deletion cost and metric value. A pod's IP address ends in its index.
const PODS: [(&str, i32, &str); 6] = [
    ("serving", 0, "0"),
    ("loaded", 0, "900m"),
    ("finished", 0, "0"),
    ("idle", 0, "50m"),
    ("cheap", -1, "0"),
    ("costly", 1, "0"),
];

#[tokio::test(start_paused = true)]
async fn idle_pods_are_deleted_first_unless_a_deletion_cost_says_otherwise() {
    let mut objects = vec![REPLICA_SET.to_owned(), AUTOSCALER.to_owned()];
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "r", "controller": true});
    for (index, (name, cost, _)) in PODS.into_iter().enumerate() {
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "a", "uid": format!("p{index}"), "labels": {"app": "web"}, "ownerReferences": [owner],
                "annotations": {"controller.kubernetes.io/pod-deletion-cost": cost.to_string()}},
            "spec": {"nodeName": "n1", "containers": []},
            "status": {"phase": "Running", "podIPs": [{"ip": format!("192.0.2.{index}")}]},
        });
        objects.push(pod.to_string());
    }
    let fixture = fixture(&objects).await;
    let items = PODS.map(|(name, _, value)| json!({"describedObject": {"name": name}, "timestamp": crate::testing::NOW, "value": value}));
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
    // Each node's Ingress proxy reports the pod to which it has open requests, by the pod's index
    // in `PODS`. The second report of `n1` replaces its first, so the pod `finished` is idle again.
    for (node, index) in [("n1", 2), ("n1", 0), ("n2", 4)] {
        settings
            .busy_pods
            .report(node, [[192, 0, 2, index].into()].into());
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
