//! Tests scaling to zero and back, against an in-memory store and on a paused clock.
//!
//! A workload is *asleep* while the Ingress proxies hold the requests for its Services, because the
//! workload has no pod or is about to lose its last pod. A request *wakes* the workload, which
//! scales it to one replica. The *drain* is a short wait between falling asleep and stopping the
//! last pod.
//!
//! When the autoscaler scales a Deployment to zero, it annotates both the Deployment and itself.
//! Either annotation shows that the workload may be woken. If neither is there, the zero counts as
//! a user's choice.
//!
//! The autoscaler's metric is the length of a queue, with a target of 10 for each pod.
//! `Fixture::until` waits for a condition, and returns the seconds that passed. `written_replicas`
//! lists each replica count that the autoscaler has written to the Deployment.

use caravel_store::Snapshot;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::tests::{Fixture, autoscaler, condition, fixture, replicas};
use super::*;
use crate::autoscaling::sleep::state_of;

const DEPLOYMENT_YAML: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: a, uid: d}
spec: {replicas: 1, selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web, tier: front}}}}
";
const INGRESS_YAML: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web, namespace: a, uid: i}
spec: {ingressClassName: caravel, defaultBackend: {service: {name: web, port: {number: 80}}}}
";
const OTHER_POD_YAML: &str = "
apiVersion: v1
kind: Pod
metadata: {name: other, namespace: a, uid: p, labels: {tier: front}}
spec: {containers: []}
";

/// Starts an autoscaler with `minReplicas: 0`, and the Deployment `web`. `behavior` is YAML for the
/// autoscaler's spec. Four Services select the Deployment's pods:
///
/// - `web` is the only one that an Ingress routes to.
/// - `internal` has no Ingress.
/// - `shared` also selects a pod of another workload, so it must never be asleep.
/// - `named` selects that pod too, but the pod lacks the Service's named target port and so gets no
///   traffic.
async fn start_workload(behavior: &str) -> Fixture {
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
    objects.extend([DEPLOYMENT_YAML, INGRESS_YAML, OTHER_POD_YAML].map(str::to_owned));
    objects.push(autoscaler("web", behavior).replace("minReplicas: 1", "minReplicas: 0"));
    fixture(&objects).await
}

/// Returns `asleep` or `awake`, or `None` if requests for the Service wake no workload.
fn sleep_state(snapshot: &Snapshot, service: &str) -> Option<&'static str> {
    state_of(&snapshot.clone().into(), &ObjectName::new("a", service))
}

/// Reports a request that a proxy holds, because the Service has no pod.
fn report_waiting_request(fixture: &Fixture, service: &str) {
    report_request(fixture, service, true);
}

/// Reports a request that a proxy has forwarded to a pod.
fn report_forwarded_request(fixture: &Fixture, service: &str) {
    report_request(fixture, service, false);
}

fn report_request(fixture: &Fixture, service: &str, is_waiting: bool) {
    let service = ObjectName::new("a", service);
    fixture
        .signals
        .in_use(&fixture.store.snapshot(), &service, is_waiting);
}

/// Scales the Deployment as a user would, by replacing it. This removes its annotation.
async fn scale_manually(fixture: &Fixture, replicas: i32) {
    let target = DEPLOYMENT_YAML.replace("replicas: 1", &format!("replicas: {replicas}"));
    let target = caravel_yaml::from_str(&target).unwrap();
    fixture.api.executor().put(&target).await.unwrap();
}

async fn start_sleeping_workload(behavior: &str) -> Fixture {
    let fixture = start_workload(behavior).await;
    fixture.set_queue_length("0");
    fixture
        .until("zero", |snapshot| replicas(snapshot) == 0)
        .await;
    fixture
}

#[tokio::test(start_paused = true)]
async fn a_metric_scales_to_zero_and_back() {
    let fixture = start_sleeping_workload("").await;
    let snapshot = fixture.store.snapshot();
    assert_eq!(
        condition(&snapshot, "web", "ScaledToZero"),
        "True ScaledToZero"
    );
    let states =
        ["web", "internal", "named", "shared"].map(|service| sleep_state(&snapshot, service));
    assert_eq!(
        states,
        [Some("asleep"), Some("asleep"), Some("asleep"), None]
    );
    fixture.set_queue_length("25");
    fixture
        .until("awake", |snapshot| {
            sleep_state(snapshot, "web") == Some("awake")
        })
        .await;
    assert_eq!(
        condition(&fixture.store.snapshot(), "web", "ScaledToZero"),
        "False NotScaledToZero"
    );
    // A queue of 25 needs three pods.
    assert_eq!(*fixture.api.written_replicas.lock(), [0, 3]);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_service_with_an_ingress_wakes_the_workload_even_after_failover_without_metrics() {
    let fixture = start_sleeping_workload("behavior: {scaleUp: {stabilizationWindowSeconds: 600}, scaleDown: {policies: [{type: Pods, value: 9, periodSeconds: 1}]}}").await;
    // NaN makes the metric unusable.
    fixture.set_queue_length("NaN");
    report_waiting_request(&fixture, "internal");
    sleep(Duration::from_secs(60)).await;
    assert_eq!(replicas(&fixture.store.snapshot()), 0);
    let fixture = fixture.change_leader().await;
    report_waiting_request(&fixture, "web");
    let seconds_to_wake = fixture
        .until("one", |snapshot| replicas(snapshot) == 1)
        .await;
    assert!(seconds_to_wake <= 1);
    fixture.set_queue_length("0");
    let seconds_awake = fixture
        .until("zero", |snapshot| replicas(snapshot) == 0)
        .await;
    // The default stabilization window for scaling down is 300 s.
    assert!((300..330).contains(&seconds_awake), "{seconds_awake}");
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_last_pod_stops_only_after_a_drain_without_requests() {
    let fixture = start_workload("behavior: {scaleDown: {stabilizationWindowSeconds: 0, policies: [{type: Percent, value: 100, periodSeconds: 1}]}}").await;
    fixture.set_queue_length("0");
    fixture
        .until("draining", |snapshot| {
            sleep_state(snapshot, "web") == Some("asleep")
        })
        .await;
    for _ in 0..20 {
        report_forwarded_request(&fixture, "web");
        sleep(Duration::from_secs(5)).await;
        assert_eq!(sleep_state(&fixture.store.snapshot(), "web"), Some("awake"));
    }
    assert!(fixture.api.written_replicas.lock().is_empty());
    fixture
        .until("zero", |snapshot| replicas(snapshot) == 0)
        .await;
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_target_that_a_user_scaled_to_zero_stays_at_zero() {
    let fixture = start_sleeping_workload("").await;
    scale_manually(&fixture, 2).await;
    fixture.set_queue_length("20");
    fixture
        .until("awake", |snapshot| {
            sleep_state(snapshot, "web") == Some("awake")
        })
        .await;
    scale_manually(&fixture, 0).await;
    report_waiting_request(&fixture, "web");
    let seconds = fixture
        .until("the Service is neither asleep nor awake", |snapshot| {
            sleep_state(snapshot, "web").is_none()
        })
        .await;
    assert!(seconds <= 1);
    sleep(Duration::from_secs(600)).await;
    assert_eq!(
        condition(&fixture.store.snapshot(), "web", "ScalingActive"),
        "False ScalingDisabled"
    );
    // The autoscaler's only write is the scale to zero at the start.
    assert_eq!(*fixture.api.written_replicas.lock(), [0]);
    fixture.stop().await;
}

/// Returns the object `a/web` as it would be restored from a backup: without a status, and with a
/// new UID.
fn back_up<K: Kind>(fixture: &Fixture) -> Value {
    let entry = fixture
        .store
        .snapshot()
        .entry(&K::resource_type().key("a", "web"));
    let mut object: Value = serde_json::from_slice(&entry.unwrap().json).unwrap();
    object.as_object_mut().unwrap().remove("status");
    object["metadata"]["uid"] = format!("new-{}", K::resource_type().plural).into();
    object
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_deployment_has_the_annotation_of_the_upgrade_sample() {
    let fixture = start_sleeping_workload("").await;
    let deployment = back_up::<Deployment>(&fixture);
    fixture.stop().await;
    let stored = include_str!("../../../../../tests/upgrade/timers/sleeping-deployment.json");
    let stored: Value = serde_json::from_str(stored).unwrap();
    assert_eq!(
        deployment["metadata"]["annotations"],
        stored["metadata"]["annotations"]
    );
}

#[tokio::test(start_paused = true)]
async fn the_objects_of_a_sleeping_workload_can_be_restored_in_any_order() {
    // These are indexes in `backup`.
    const DEPLOYMENT: usize = 0;
    const AUTOSCALER: usize = 1;
    let old = start_sleeping_workload("").await;
    let backup = [
        back_up::<Deployment>(&old),
        back_up::<HorizontalPodAutoscaler>(&old),
        back_up::<Service>(&old),
    ];
    old.stop().await;
    for (what, without_annotations, expected_replica_writes) in [
        // The only write is the 1 that wakes the workload.
        ("a backup", &[][..], &[1][..]),
        // The autoscaler first writes 0 again, which restores the Deployment's annotation.
        ("a backup of release 0.4", &[DEPLOYMENT], &[0, 1]),
        (
            "the autoscaler is recreated from its manifest",
            &[AUTOSCALER],
            &[1],
        ),
        // Neither annotation is left, so the request does not wake the workload.
        (
            "a user scaled the Deployment to zero",
            &[DEPLOYMENT, AUTOSCALER],
            &[],
        ),
    ] {
        // Restore the three objects of `backup` in every order.
        for order in [
            [0, 1, 2],
            [0, 2, 1],
            [1, 0, 2],
            [1, 2, 0],
            [2, 0, 1],
            [2, 1, 0],
        ] {
            let fixture = fixture(&[INGRESS_YAML.to_owned()]).await;
            for index in order {
                let mut object = backup[index].clone();
                if without_annotations.contains(&index) {
                    object["metadata"]["annotations"] = json!({});
                }
                fixture.api.executor().put(&object).await.unwrap();
                sleep(Duration::from_secs(20)).await;
            }
            assert_eq!(replicas(&fixture.store.snapshot()), 0, "{what} {order:?}");
            report_waiting_request(&fixture, "web");
            sleep(Duration::from_secs(1)).await;
            assert_eq!(
                *fixture.api.written_replicas.lock(),
                expected_replica_writes,
                "{what} {order:?}"
            );
            fixture.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_that_keeps_losing_its_annotation_is_annotated_once_and_still_wakes() {
    let fixture = start_sleeping_workload("").await;
    // Each manual write removes the Deployment's annotation. The autoscaler writes three times: 0
    // at the start, 0 to restore the annotation a single time, and 1 to wake the workload.
    for _ in 0..100 {
        scale_manually(&fixture, 0).await;
        sleep(Duration::from_secs(1)).await;
    }
    report_waiting_request(&fixture, "web");
    fixture
        .until("one", |snapshot| replicas(snapshot) == 1)
        .await;
    assert_eq!(*fixture.api.written_replicas.lock(), [0, 0, 1]);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_on_an_unreachable_node_causes_an_extra_replica() {
    // The node's Ready condition is from the year 2100, and `Unknown` means unreachable. Only the
    // pod `placed-before-outage` then causes an extra replica. `placed-after-outage` is from 2101,
    // so its spec must demand that node, and its replacement would be placed on that node too.
    for (node_ready, queue_length, is_request_waiting, expected_replicas) in [
        ("True", "5", true, 1),
        // Either a waiting request or the metric is enough to add the replica.
        ("Unknown", "NaN", true, 2),
        ("Unknown", "5", false, 2),
    ] {
        let fixture = start_workload("").await;
        fixture.set_queue_length(queue_length);
        for object in [
            json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "m"}, "status": {"conditions": [{"type": "Ready", "status": node_ready, "lastTransitionTime": "2100-01-01T00:00:00Z"}]}}),
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "placed-before-outage", "namespace": "a", "labels": {"app": "web"}}, "spec": {"nodeName": "m"}}),
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "placed-after-outage", "namespace": "a", "labels": {"app": "web"}, "creationTimestamp": "2101-01-01T00:00:00Z"}, "spec": {"nodeName": "m"}}),
        ] {
            fixture.api.executor().put(&object).await.unwrap();
        }
        for _ in 0..12 {
            if is_request_waiting {
                report_waiting_request(&fixture, "web");
            }
            sleep(Duration::from_secs(5)).await;
        }
        assert_eq!(
            replicas(&fixture.store.snapshot()),
            expected_replicas,
            "{node_ready} {queue_length}"
        );
        fixture.stop().await;
    }
}
