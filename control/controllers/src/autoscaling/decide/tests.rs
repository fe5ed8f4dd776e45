//! Tests the conditions and Events of the autoscaler's decisions, and that missing data never
//! causes a scale-down.
//!
//! `decide` takes the observed state, the autoscaler's memory of earlier decisions, its settings,
//! and the monotonic and the wall-clock time. Metric values are in thousandths.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::*;
use crate::autoscaling::inputs::pods::{Sample, Samples};
use crate::query::outline::Outline;
use crate::testing::now;

/// The current time on the monotonic clock.
const AT: Moment = Duration::from_secs(10_000);

fn hpa(spec: Value) -> Arc<HorizontalPodAutoscaler> {
    let mut merged = json!({"scaleTargetRef": {"kind": "Deployment", "name": "d"}, "minReplicas": 2, "maxReplicas": 10});
    merged
        .as_object_mut()
        .unwrap()
        .extend(spec.as_object().unwrap().clone());
    Arc::new(
        serde_json::from_value(
            json!({"metadata": {"name": "a", "namespace": "n", "generation": 3}, "spec": merged}),
        )
        .unwrap(),
    )
}

fn pods(count: i32) -> Vec<Outline<Pod>> {
    let ready =
        json!({"type": "Ready", "status": "True", "lastTransitionTime": "2025-12-31T00:00:00Z"});
    let pod = |index| {
        json!({
            "metadata": {"name": format!("p{index}")},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]},
            "status": {"phase": "Running", "startTime": "2025-12-31T00:00:00Z", "conditions": [ready]}
        })
    };
    (0..count)
        .map(|index| serde_json::from_value::<Pod>(pod(index)).unwrap().into())
        .collect()
}

pub(super) fn samples(values: &[i64]) -> Result<Reading, String> {
    let sample = |value| Sample {
        value,
        at: now(),
        window: Duration::from_secs(15),
    };
    let all: Samples = values
        .iter()
        .enumerate()
        .map(|(index, value)| (format!("p{index}"), sample(*value)))
        .collect();
    Ok(Reading::Pods(all))
}

/// Builds the observed state of a target whose pods are all ready.
pub(super) fn seen(
    spec: Value,
    spec_replicas: i32,
    readings: Vec<Result<Reading, String>>,
) -> Observed {
    Observed {
        hpa: hpa(spec),
        scale: Ok(Scale {
            spec_replicas,
            status_replicas: spec_replicas,
            selector: "app=web".to_owned(),
            ..Scale::default()
        }),
        pods: Ok(pods(spec_replicas)),
        readings,
        waking_services: Vec::new(),
        is_in_use: false,
        pods_on_unreachable_nodes: 0,
    }
}

fn cpu() -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}})
}

fn queue(target: &str) -> Value {
    json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": target}}})
}

/// The conditions and Events as text, one on each line.
fn conditions_and_events(decision: &Decision) -> String {
    let conditions = decision.status().conditions.iter().flatten();
    let conditions = conditions.map(|one| {
        format!(
            "{} {} {}: {}\n",
            one.type_,
            one.status,
            one.reason.as_deref().unwrap(),
            one.message.as_deref().unwrap()
        )
    });
    let events = decision
        .events
        .iter()
        .map(|event| format!("event {}: {}\n", event.reason, event.message));
    conditions.chain(events).collect()
}

#[test]
fn the_metric_that_proposes_the_most_replicas_wins_and_is_named() {
    let spec = json!({"metrics": [cpu(), queue("10")]});
    let observed = seen(
        spec,
        3,
        vec![samples(&[900, 900, 900]), Ok(Reading::Value(40_000))],
    );
    let mut decision = decide(
        &observed,
        &mut Memory::default(),
        &Tuning::default(),
        AT,
        now(),
    );
    let rescale = decision.rescale.clone().unwrap();
    // CPU proposes 3 * 90% / 50%, which rounds up to 6. The queue proposes only 40 / 10 = 4.
    assert_eq!((rescale.from, rescale.to), (3, 6));
    decision.record_rescale(Ok(()));
    assert_eq!(
        conditions_and_events(&decision),
        "AbleToScale True SucceededRescale: the HPA controller was able to update the target scale to 6
ScalingActive True ValidMetricFound: the HPA was able to successfully calculate a replica count from cpu resource utilization (percentage of request)
ScalingLimited False DesiredWithinRange: the desired count is within the acceptable range
ScaledToZero False NotScaledToZero: the HPA controller did not scale the workload to zero
event SuccessfulRescale: New size: 6; reason: cpu resource utilization (percentage of request) above target
"
    );
    let status = serde_json::to_value(decision.status()).unwrap();
    assert_eq!(
        (&status["currentReplicas"], &status["desiredReplicas"]),
        (&json!(3), &json!(6))
    );
    assert_eq!(
        (&status["lastScaleTime"], &status["observedGeneration"]),
        (&json!("2026-01-01T00:01:00Z"), &json!(3))
    );
    assert_eq!(
        status["currentMetrics"][0]["resource"]["current"],
        json!({"averageUtilization": 90, "averageValue": "900m"})
    );
    // This is the queue's length of 40 divided among 3 pods, rounded up.
    assert_eq!(
        status["currentMetrics"][1]["external"]["current"],
        json!({"averageValue": "13334m"})
    );
}

#[test]
fn failures_are_reported_in_upstreams_words() {
    let error = "unable to get metrics for resource cpu: unable to fetch metrics from resource metrics API: the server could not find the requested resource (get pods.metrics.k8s.io)";
    let observed = seen(json!({"metrics": [cpu()]}), 3, vec![Err(error.to_owned())]);
    let decision = decide(
        &observed,
        &mut Memory::default(),
        &Tuning::default(),
        AT,
        now(),
    );
    assert_eq!(decision.rescale, None);
    assert_eq!(
        conditions_and_events(&decision),
        format!(
            "AbleToScale True SucceededGetScale: the HPA controller was able to get the target's current scale
ScalingActive False FailedGetResourceMetric: the HPA was unable to compute the replica count: failed to get cpu utilization: {error}
event FailedGetResourceMetric: failed to get cpu utilization: {error}
event FailedComputeMetricsReplicas: invalid metrics (1 invalid out of 1), first error is: failed to get cpu resource metric value: failed to get cpu utilization: {error}
"
        )
    );
}

#[test]
fn a_size_outside_the_bounds_is_corrected_without_metrics() {
    let rescale_and_last_line = |spec_replicas| {
        let observed = seen(json!({"metrics": [cpu()]}), spec_replicas, Vec::new());
        let mut decision = decide(
            &observed,
            &mut Memory::default(),
            &Tuning::default(),
            AT,
            now(),
        );
        decision.record_rescale(Err("no".to_owned()));
        (
            decision.rescale.as_ref().map(|rescale| rescale.to),
            conditions_and_events(&decision)
                .lines()
                .last()
                .unwrap()
                .to_owned(),
        )
    };
    // The bounds of `hpa` are 2 and 10. A size of zero turns autoscaling off.
    assert_eq!(rescale_and_last_line(1), (Some(2), "event FailedRescale: New size: 2; reason: Current number of replicas below Spec.MinReplicas; error: no".to_owned()));
    assert_eq!(rescale_and_last_line(12).0, Some(10));
    assert_eq!(rescale_and_last_line(0), (None, "ScalingActive False ScalingDisabled: scaling is disabled since the replica count of the target is zero".to_owned()));
}

/// For random metrics, some of them unknown, the size stays within the bounds, and an unknown metric never causes a
/// scale-down.
#[test]
fn an_unknown_metric_never_causes_a_scale_down() {
    for seed in 0..3000 {
        let mut random = StdRng::seed_from_u64(seed);
        let spec_replicas = random.random_range(2..=10);
        let mut metrics = Vec::new();
        let mut readings = Vec::new();
        for _ in 0..random.random_range(1..4) {
            let is_cpu = random.random_bool(0.5);
            metrics.push(if is_cpu { cpu() } else { queue("10") });
            let known = random.random_bool(0.7);
            let levels: Vec<i64> = (0..random.random_range(0..=spec_replicas))
                .map(|_| random.random_range(0..3000))
                .collect();
            readings.push(match (known, is_cpu) {
                (false, _) => Err("unknown".to_owned()),
                (true, true) => samples(&levels),
                (true, false) => Ok(Reading::Value(random.random_range(0..200_000))),
            });
        }
        let unknown = readings.iter().any(Result::is_err);
        let observed = seen(json!({"metrics": metrics}), spec_replicas, readings);
        let decision = decide(
            &observed,
            &mut Memory::default(),
            &Tuning::default(),
            AT,
            now(),
        );
        if let Some(rescale) = &decision.rescale {
            assert!((2..=10).contains(&rescale.to), "seed {seed}: {rescale:?}");
            assert!(
                !unknown || rescale.to > spec_replicas,
                "seed {seed}: {rescale:?}"
            );
        }
    }
}

/// A target is *asleep* after it was scaled to zero, and the Ingress proxies then hold its
/// requests. A request scales the target from zero to one. The target stays asleep as long as it
/// has an old pod that is about to be deleted.
#[test]
fn a_wake_up_releases_requests_only_once_the_old_pods_are_deleted() {
    for (old_pods, is_asleep) in [(0, false), (1, true)] {
        let mut observed = seen(json!({"minReplicas": 0}), 0, Vec::new());
        // Give the autoscaler the status condition `ScaledToZero`.
        let mut draft = Draft::of(&observed.hpa, now());
        draft.scaled_to_zero(true);
        Arc::make_mut(&mut observed.hpa).status = Some(draft.status);
        // `is_in_use` means that the Service `web` has requests.
        (observed.pods, observed.waking_services, observed.is_in_use) =
            (Ok(pods(old_pods)), vec!["web".into()], true);
        let mut decision = decide(
            &observed,
            &mut Memory::default(),
            &Tuning::default(),
            AT,
            now(),
        );
        assert_eq!(decision.rescale.as_ref().map(|rescale| rescale.to), Some(1));
        decision.record_rescale(Ok(()));
        assert_eq!(decision.sleep.is_asleep, is_asleep);
    }
}

#[test]
fn the_resource_usage_of_an_idle_pod_does_not_prevent_scaling_to_zero() {
    let memory = json!({"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "500m"}}});
    // The columns are the resource metric, the pod's usage, the queue's length (both in
    // thousandths), whether a request to a Service can scale the target up from zero, and the
    // proposed size.
    for (metric, usage, queued, has_service, expected) in [
        // Memory below its target keeps no pod, but a queue that is not empty or is unknown does.
        (memory.clone(), 100, Ok(0), false, 0),
        (memory.clone(), 100, Ok(5000), false, 1),
        (memory.clone(), 100, Err("unknown".to_owned()), false, 1),
        // A usage of 900 against the target of 500 needs two pods.
        (memory, 900, Ok(0), false, 2),
        // CPU usage keeps a pod, unless a request can wake the target again.
        (cpu(), 100, Ok(0), false, 1),
        (cpu(), 100, Ok(0), true, 0),
    ] {
        let spec = json!({"minReplicas": 0, "metrics": [metric, queue("10")]});
        let mut observed = seen(
            spec,
            1,
            vec![samples(&[usage]), queued.clone().map(Reading::Value)],
        );
        observed
            .waking_services
            .extend(has_service.then(|| "web".to_owned()));
        let scale = observed.scale.clone().unwrap();
        let mut decision = decide(
            &observed,
            &mut Memory::default(),
            &Tuning::default(),
            AT,
            now(),
        );
        let (wanted, _) = decision
            .propose_size(&observed, &scale, &Tuning::default(), now())
            .unwrap();
        assert_eq!(
            wanted, expected,
            "{metric} {usage} {queued:?} {has_service}"
        );
    }
}
