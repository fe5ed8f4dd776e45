//! Runs HorizontalPodAutoscalers against an in-memory store, on a paused clock. They scale by the
//! length of a queue, an external metric with a target of 10 for each pod.

use std::sync::Arc;

use caravel_api::{Meta, ObjectName, Selector};
use caravel_store::{Snapshot, Store};
use serde_json::json;

use super::*;
use crate::autoscaling::fake::FakeApi;
use crate::fake::FakeExecutor;
use crate::testing::cluster;

const TARGET: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: a, uid: d}
spec: {replicas: 1, selector: {matchLabels: {app: web}}, template: {}}
";

pub(super) fn autoscaler(name: &str, extra_spec: &str) -> String {
    format!(
        "
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {{name: {name}, namespace: a, uid: {name}, generation: 1}}
spec:
  scaleTargetRef: {{apiVersion: apps/v1, kind: Deployment, name: web}}
  minReplicas: 1
  maxReplicas: 4
  metrics: [{{type: External, external: {{metric: {{name: queue}}, target: {{type: AverageValue, averageValue: \"10\"}}}}}}]
  {extra_spec}
"
    )
}

pub(super) struct Fixture {
    pub store: Store,
    pub api: Arc<FakeApi>,
    pub signals: Arc<Signals>,
    running: tokio::task::JoinHandle<TaskEnded>,
}

pub(super) async fn fixture(objects: &[String]) -> Fixture {
    let (store, executor) = cluster(objects).await;
    Fixture::start(store.clone(), FakeApi::new(store, executor))
}

impl Fixture {
    fn start(store: Store, api: Arc<FakeApi>) -> Self {
        let signals = Arc::<Signals>::default();
        let autoscaler = AutoscalerController {
            store: store.clone(),
            executor: Arc::new(FakeExecutor::new(store.clone())),
            api: api.clone(),
            tuning: Tuning::default(),
            timelines: Arc::default(),
            signals: signals.clone(),
        };
        let all = autoscaler.run(store.leadership().borrow().unwrap());
        Fixture {
            store,
            api,
            signals,
            running: caravel_host::spawn(all),
        }
    }

    pub async fn change_leader(self) -> Self {
        let (store, api) = (self.store.clone(), self.api.clone());
        self.stop().await;
        Self::start(store, api)
    }

    pub fn set_queue_length(&self, length: &str) {
        let list = json!({"items": [{"metricName": "queue", "timestamp": "2026-01-01T00:00:00Z", "value": length}]});
        self.api.set_response(
            "/apis/external.metrics.k8s.io/v1beta1/namespaces/a/queue",
            list,
        );
    }

    /// Waits on the paused clock until `holds`, and returns the seconds that passed.
    pub async fn until(&self, what: &str, holds: impl Fn(&Snapshot) -> bool) -> u64 {
        let begun = Instant::now();
        while !holds(&self.store.snapshot()) {
            assert!(
                begun.elapsed() < Duration::from_secs(3600),
                "not within an hour: {what}"
            );
            sleep(Duration::from_secs(1)).await;
        }
        begun.elapsed().as_secs()
    }

    pub async fn stop(self) {
        self.running.abort();
        assert!(self.running.await.unwrap_err().is_cancelled());
    }
}

pub(super) fn replicas(snapshot: &Snapshot) -> i32 {
    let name = ObjectName::new("a", "web");
    let target = snapshot.get::<k8s_openapi::api::apps::v1::Deployment>(&name);
    target.unwrap().unwrap().spec.replicas.unwrap()
}

pub(super) fn condition(snapshot: &Snapshot, name: &str, kind: &str) -> String {
    let hpa = snapshot
        .get::<HorizontalPodAutoscaler>(&ObjectName::new("a", name))
        .unwrap()
        .unwrap();
    let conditions = hpa
        .status
        .clone()
        .unwrap_or_default()
        .conditions
        .unwrap_or_default();
    let condition = conditions
        .into_iter()
        .find(|condition| condition.type_ == kind);
    condition.map_or_else(String::new, |found| {
        format!("{} {}", found.status, found.reason.unwrap())
    })
}

#[tokio::test(start_paused = true)]
async fn scaling_up_is_immediate_and_scaling_down_waits_for_the_stabilization_window() {
    let fixture = fixture(&[TARGET.to_owned(), autoscaler("web", "")]).await;
    fixture.set_queue_length("25");
    fixture
        .until("three replicas for a queue of 25", |snapshot| {
            replicas(snapshot) == 3
        })
        .await;
    fixture.set_queue_length("1000");
    let took = fixture
        .until("maxReplicas", |snapshot| replicas(snapshot) == 4)
        .await;
    // Autoscalers are evaluated every 15 s.
    assert!(took <= 17, "{took}");
    fixture.set_queue_length("5");
    let took = fixture
        .until("one replica for a queue of 5", |snapshot| {
            replicas(snapshot) == 1
        })
        .await;
    // The default stabilization window for scaling down is 300 s.
    assert!((280..=330).contains(&took), "{took}");
    assert_eq!(*fixture.api.written_replicas.lock(), [3, 4, 1]);
    // An unreadable metric changes nothing, and is reported.
    fixture.set_queue_length("NaN");
    fixture
        .until("the condition reports the problem", |snapshot| {
            condition(snapshot, "web", "ScalingActive") == "False FailedGetExternalMetric"
        })
        .await;
    assert_eq!(*fixture.api.written_replicas.lock(), [3, 4, 1]);
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn two_autoscalers_of_one_target_report_the_conflict_and_do_not_scale() {
    let low = autoscaler("low", "").replace("maxReplicas: 4", "maxReplicas: 1");
    let high = autoscaler("high", "").replace("minReplicas: 1", "minReplicas: 3");
    let fixture = fixture(&[TARGET.to_owned(), low, high]).await;
    fixture.set_queue_length("1000");
    for name in ["low", "high"] {
        fixture
            .until("the condition reports the problem", |snapshot| {
                condition(snapshot, name, "ScalingActive") == "False AmbiguousSelector"
            })
            .await;
    }
    assert!(fixture.api.written_replicas.lock().is_empty());
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_autoscaler_waits_for_its_missing_target() {
    let fixture = fixture(&[autoscaler("web", "")]).await;
    fixture.set_queue_length("20");
    fixture
        .until("the condition reports the problem", |snapshot| {
            condition(snapshot, "web", "AbleToScale") == "False FailedGetScale"
        })
        .await;
    let target: serde_json::Value = caravel_yaml::from_str(TARGET).unwrap();
    fixture.api.executor().put(&target).await.unwrap();
    fixture
        .until("two replicas for a queue of 20", |snapshot| {
            replicas(snapshot) == 2
        })
        .await;
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_scaling_policy_still_applies_after_a_leader_change() {
    let policy = "behavior: {scaleUp: {policies: [{type: Pods, value: 1, periodSeconds: 1800}]}}";
    let first = fixture(&[TARGET.to_owned(), autoscaler("h", policy)]).await;
    first.set_queue_length("50");
    first
        .until("one pod is added", |snapshot| replicas(snapshot) == 2)
        .await;
    // Let later evaluations overwrite the status, so that the status does not tell the new leader
    // about the rescale.
    sleep(Duration::from_secs(60)).await;
    let second = first.change_leader().await;
    let waited = second
        .until("another pod is added", |snapshot| replicas(snapshot) == 3)
        .await;
    assert!(waited > 1500, "{waited}");
    second.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_metric_that_hangs_does_not_stop_scaling_out() {
    // The fake API never responds to a request for the metric `hanging`.
    let hanging = "metrics: [{type: External, external: {metric: {name: hanging}, target: {type: Value, value: '1'}}}, ";
    let hpa = autoscaler("web", "").replace("metrics: [", hanging);
    let fixture = fixture(&[TARGET.to_owned(), hpa]).await;
    fixture.set_queue_length("25");
    assert!(
        fixture
            .until("three replicas", |snapshot| replicas(snapshot) == 3)
            .await
            <= 30
    );
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_steady_autoscaler_writes_nothing() {
    let fixture = fixture(&[TARGET.to_owned(), autoscaler("web", "")]).await;
    fixture.set_queue_length("10");
    sleep(Duration::from_secs(60)).await;
    let before = fixture.store.snapshot();
    assert_eq!(
        condition(&before, "web", "ScalingActive"),
        "True ValidMetricFound"
    );
    sleep(Duration::from_secs(600)).await;
    assert_eq!(fixture.store.snapshot().revision(), before.revision());
    fixture.stop().await;
}

#[tokio::test(start_paused = true)]
async fn autoscalers_of_two_targets_conflict_only_over_a_common_pod() {
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p, namespace: a, uid: p, labels: {app: web, tier: front}}}";
    for (selector, expected) in [
        ("app: other", "True ValidMetricFound"),
        ("app: web", "False AmbiguousSelector"),
        ("tier: front", "False AmbiguousSelector"),
    ] {
        let other = TARGET
            .replace("name: web", "name: other")
            .replace("uid: d", "uid: o");
        let fixture = fixture(&[
            TARGET.to_owned(),
            other.replace("app: web", selector),
            pod.to_owned(),
            autoscaler("web", ""),
            autoscaler("other", "").replace("name: web", "name: other"),
        ])
        .await;
        fixture.set_queue_length("10");
        sleep(Duration::from_secs(60)).await;
        for name in ["web", "other"] {
            assert_eq!(
                condition(&fixture.store.snapshot(), name, "ScalingActive"),
                expected
            );
        }
        fixture.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_aborted_tasks_of_an_old_leadership_do_not_clear_the_state_of_the_next() {
    let (store, executor) = cluster(&[TARGET.to_owned()]).await;
    let signals = Arc::<Signals>::default();
    let old = AutoscalerController {
        store: store.clone(),
        executor: Arc::new(FakeExecutor::new(store.clone())),
        api: FakeApi::new(store.clone(), executor),
        tuning: Tuning::default(),
        timelines: Arc::default(),
        signals: signals.clone(),
    };
    let epoch = store.leadership().borrow().unwrap();
    // Start the controller and drop it at once. Its tasks are aborted, but dropped only later.
    assert!(old.run(epoch).now_or_never().is_none());

    // The next leadership registers an autoscaler in the shared `signals`, to be notified of the
    // nodes' CPU reports. Dropping the old tasks must not remove this registration.
    let cpu =
        json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization"}}});
    let spec = json!({"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 1, "metrics": [cpu]});
    let hpa = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
    let name = ObjectName::new("a", "web");
    signals.subscribe_to_cpu_reports(&name, &hpa, Some(&Selector::parse("app=web").unwrap()));
    sleep(Duration::from_secs(1)).await;
    let pod = Meta {
        namespace: "a".into(),
        labels: [("app".into(), "web".into())].into_iter().collect(),
        ..Default::default()
    };
    assert_eq!(signals.autoscalers_of(&pod), [name]);
}
