//! Scaling to zero and back, against an in-memory store, on a paused clock.

use caravel_store::Snapshot;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::tests::{Scene, autoscaler, condition, replicas, scene};
use super::*;
use crate::autoscaling::sleep::state_of;

const TARGET: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: a, uid: d}
spec: {replicas: 1, selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web, tier: front}}}}
";
const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, namespace: a, uid: i}
spec: {ingressClassName: caravel, defaultBackend: {service: {name: web, port: {number: 80}}}}
";
const OTHER_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: other, namespace: a, uid: p, labels: {tier: front}}
spec: {containers: []}
";

/// Only `web` has a route, and `shared` also selects a pod of another workload. So does `named`, but that pod lacks its port.
async fn site(behavior: &str) -> Scene {
    let service = |(name, selector)| {
        format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: a, uid: s-{name}}}, spec: {{selector: {{{selector}}}}}}}"
        )
    };
    let services = [
        ("web", "app: web, tier: front"),
        ("internal", "app: web"),
        ("shared", "tier: front"),
    ];
    let mut objects = Vec::from(services.map(service));
    objects.push(
        service(("named", "tier: front"))
            .replace("spec: {", "spec: {ports: [{port: 80, targetPort: http}], "),
    );
    objects.extend([TARGET, INGRESS, OTHER_POD].map(str::to_owned));
    objects.push(autoscaler("web", behavior).replace("minReplicas: 1", "minReplicas: 0"));
    scene(&objects).await
}

fn state(snapshot: &Snapshot, service: &str) -> Option<&'static str> {
    state_of(&snapshot.clone().into(), &ObjectName::new("a", service))
}

fn request(scene: &Scene, service: &str, is_waiting: bool) {
    let service = ObjectName::new("a", service);
    scene
        .signals
        .in_use(&scene.store.snapshot(), &service, is_waiting);
}

async fn scale_by_hand(scene: &Scene, replicas: i32) {
    let target = TARGET.replace("replicas: 1", &format!("replicas: {replicas}"));
    let target = caravel_yaml::from_str(&target).unwrap();
    scene.api.executor().put(&target).await.unwrap();
}

async fn asleep(behavior: &str) -> Scene {
    let scene = site(behavior).await;
    scene.queue("0");
    scene
        .until("zero", |snapshot| replicas(snapshot) == 0)
        .await;
    scene
}

#[tokio::test(start_paused = true)]
async fn a_metric_scales_to_zero_and_back() {
    let scene = asleep("").await;
    let snapshot = scene.store.snapshot();
    assert_eq!(
        condition(&snapshot, "web", "ScaledToZero"),
        "True ScaledToZero"
    );
    let states = ["web", "internal", "named", "shared"].map(|service| state(&snapshot, service));
    assert_eq!(
        states,
        [Some("asleep"), Some("asleep"), Some("asleep"), None]
    );
    scene.queue("25");
    scene
        .until("awake", |snapshot| state(snapshot, "web") == Some("awake"))
        .await;
    assert_eq!(
        condition(&scene.store.snapshot(), "web", "ScaledToZero"),
        "False NotScaledToZero"
    );
    assert_eq!(*scene.api.told.lock(), [0, 3]);
    scene.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_request_wakes_under_a_new_leader_without_metrics_and_only_through_a_route() {
    let scene = asleep("behavior: {scaleUp: {stabilizationWindowSeconds: 600}, scaleDown: {policies: [{type: Pods, value: 9, periodSeconds: 1}]}}").await;
    scene.queue("NaN");
    request(&scene, "internal", true);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(replicas(&scene.store.snapshot()), 0);
    let scene = scene.change_leader().await;
    request(&scene, "web", true);
    assert!(scene.until("one", |snapshot| replicas(snapshot) == 1).await <= 1);
    scene.queue("0");
    let awake = scene
        .until("zero", |snapshot| replicas(snapshot) == 0)
        .await;
    assert!((300..330).contains(&awake), "{awake}");
    scene.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_last_pod_stops_only_after_a_drain_without_requests() {
    let scene = site("behavior: {scaleDown: {stabilizationWindowSeconds: 0, policies: [{type: Percent, value: 100, periodSeconds: 1}]}}").await;
    scene.queue("0");
    scene
        .until("draining", |snapshot| {
            state(snapshot, "web") == Some("asleep")
        })
        .await;
    for _ in 0..20 {
        request(&scene, "web", false);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(state(&scene.store.snapshot(), "web"), Some("awake"));
    }
    assert!(scene.api.told.lock().is_empty());
    scene
        .until("zero", |snapshot| replicas(snapshot) == 0)
        .await;
    scene.end().await;
}

#[tokio::test(start_paused = true)]
async fn what_a_person_scaled_to_zero_stays_there() {
    let scene = asleep("").await;
    scale_by_hand(&scene, 2).await;
    scene.queue("20");
    scene
        .until("awake", |snapshot| state(snapshot, "web") == Some("awake"))
        .await;
    scale_by_hand(&scene, 0).await;
    request(&scene, "web", true);
    assert!(
        scene
            .until("released", |snapshot| state(snapshot, "web").is_none())
            .await
            <= 1
    );
    sleep(Duration::from_secs(600)).await;
    assert_eq!(
        condition(&scene.store.snapshot(), "web", "ScalingActive"),
        "False ScalingDisabled"
    );
    assert_eq!(*scene.api.told.lock(), [0]);
    scene.end().await;
}

fn export<K: Kind>(scene: &Scene) -> Value {
    let entry = scene
        .store
        .snapshot()
        .entry(&K::resource_type().key("a", "web"));
    let mut object: Value = serde_json::from_slice(&entry.unwrap().json).unwrap();
    object.as_object_mut().unwrap().remove("status");
    object["metadata"]["uid"] = format!("new-{}", K::resource_type().plural).into();
    object
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_site_is_restored_in_any_order() {
    let old = asleep("").await;
    let backup = [
        export::<Deployment>(&old),
        export::<HorizontalPodAutoscaler>(&old),
        export::<Service>(&old),
    ];
    old.end().await;
    let stored = include_str!("../../../../../tests/upgrade/timers/sleeping-deployment.json");
    let stored: Value = serde_json::from_str(stored).unwrap();
    assert_eq!(
        backup[0]["metadata"]["annotations"],
        stored["metadata"]["annotations"]
    );
    // The objects that lack their annotations, and the sizes that are written.
    for (what, stripped, expected) in [
        ("a backup", &[][..], &[1][..]),
        ("a backup of release 0.4", &[0], &[0, 1]),
        ("an autoscaler from its manifest", &[1], &[1]),
        ("a person's zero", &[0, 1], &[]),
    ] {
        for order in [
            [0, 1, 2],
            [0, 2, 1],
            [1, 0, 2],
            [1, 2, 0],
            [2, 0, 1],
            [2, 1, 0],
        ] {
            let scene = scene(&[INGRESS.to_owned()]).await;
            for index in order {
                let mut object = backup[index].clone();
                if stripped.contains(&index) {
                    object["metadata"]["annotations"] = json!({});
                }
                scene.api.executor().put(&object).await.unwrap();
                sleep(Duration::from_secs(20)).await;
            }
            assert_eq!(replicas(&scene.store.snapshot()), 0, "{what} {order:?}");
            request(&scene, "web", true);
            sleep(Duration::from_secs(1)).await;
            assert_eq!(*scene.api.told.lock(), expected, "{what} {order:?}");
            scene.end().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_target_that_keeps_no_annotation_is_written_once_and_still_wakes() {
    let scene = asleep("").await;
    for _ in 0..100 {
        scale_by_hand(&scene, 0).await;
        sleep(Duration::from_secs(1)).await;
    }
    request(&scene, "web", true);
    scene.until("one", |cluster| replicas(cluster) == 1).await;
    assert_eq!(*scene.api.told.lock(), [0, 0, 1]);
    scene.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_on_an_unreachable_node_does_not_meet_the_demand() {
    // The node's Ready condition, the queue's length, whether a request waits, and the replicas.
    for (ready, queue, is_waiting, expected) in [
        ("True", "5", true, 1),
        ("Unknown", "NaN", true, 2),
        ("Unknown", "5", false, 2),
    ] {
        let scene = site("").await;
        scene.queue(queue);
        for object in [
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "m"}, "status": {"conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": "2100-01-01T00:00:00Z"}]}}),
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "woken", "namespace": "a", "labels": {"app": "web"}}, "spec": {"nodeName": "m"}}),
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pinned", "namespace": "a", "labels": {"app": "web"}, "creationTimestamp": "2101-01-01T00:00:00Z"}, "spec": {"nodeName": "m"}}),
        ] {
            scene.api.executor().put(&object).await.unwrap();
        }
        for _ in 0..12 {
            if is_waiting {
                request(&scene, "web", true);
            }
            sleep(Duration::from_secs(5)).await;
        }
        assert_eq!(
            replicas(&scene.store.snapshot()),
            expected,
            "{ready} {queue}"
        );
        scene.end().await;
    }
}
