//! Tests the autoscaler's replica calculation with upstream's cases (`replica_calculator_test.go`),
//! and with invariants for random measurements. Metric values are in thousandths.
//!
//! The expected size is `ceil(pods * usage / target)`, unless the usage is within the tolerance.
//! For a scale-up, unready pods and pods without metrics count as idle. For a scale-down, pods
//! without metrics count as on target, or for utilization as using at least their whole request.
//! The size stays if these assumptions reverse the direction. The expected usage ignores them.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;
use crate::query::outline::Outline;
use crate::testing::now;

/// Builds a pod from the letter for its state: `R` is ready, `U` unready since its start, `H` hot
/// (ready, but only just started), `P` pending, `F` failed, and `D` being deleted.
fn pod(index: usize, state: char, request: &str) -> Outline<Pod> {
    let ago = |seconds: i64| caravel_api::time::rfc3339(caravel_api::time::after(now(), -seconds));
    let age_seconds = if state == 'H' { 0 } else { 180 };
    let ready = json!({"type": "Ready", "status": if "RH".contains(state) { "True" } else { "False" }, "lastTransitionTime": ago(age_seconds)});
    let container = |name: &str| json!({"name": name, "resources": {"requests": {"cpu": request}}});
    let mut pod = json!({
        "metadata": {"name": format!("p{index}")},
        "spec": {"containers": [container("one"), container("two")]},
        "status": {"phase": match state { 'P' => "Pending", 'F' => "Failed", _ => "Running" }, "startTime": ago(age_seconds), "conditions": [ready]},
    });
    if state == 'D' {
        pod["metadata"]["deletionTimestamp"] = ago(1).into();
    }
    serde_json::from_value::<Pod>(pod).unwrap().into()
}

pub(super) fn pods(states: &str, requests: &[&str]) -> Vec<Outline<Pod>> {
    let request = |index: usize| requests.get(index).or(requests.last()).unwrap();
    states
        .chars()
        .enumerate()
        .map(|(index, state)| pod(index, state, request(index)))
        .collect()
}

pub(super) fn samples(values: &[i64]) -> Samples {
    let sample = |value| Sample {
        value,
        at: now(),
        window: Duration::from_secs(60),
    };
    values
        .iter()
        .enumerate()
        .map(|(index, value)| (format!("p{index}"), sample(*value)))
        .collect()
}

pub(super) fn tuning() -> Tuning {
    Tuning {
        cpu_initialization: Duration::from_secs(120),
        readiness_delay: Duration::from_secs(10),
        ..Tuning::default()
    }
}

/// Builds a `ReplicaCalculator`. `tolerance` is (down, up).
pub(super) fn calculator_for<'a>(
    pods: &'a [Outline<Pod>],
    replicas: i32,
    tolerance: (f64, f64),
    tuning: &'a Tuning,
) -> ReplicaCalculator<'a> {
    let (down, up) = tolerance;
    ReplicaCalculator {
        pods,
        spec_replicas: replicas,
        status_replicas: replicas,
        tolerance: Tolerance { down, up },
        tuning,
        now: now(),
    }
}

/// The default tolerance, as (down, up).
pub(super) const DEFAULT_TOLERANCE: (f64, f64) = (0.1, 0.1);
/// A tolerance of only 1% upwards.
const TIGHT_UPWARDS: (f64, f64) = (0.1, 0.01);

/// A case for a target of CPU utilization.
struct Case<'a> {
    what: &'a str,
    /// The workload's `spec.replicas`.
    replicas: i32,
    /// One letter for each pod. See [`pod`].
    states: &'a str,
    /// For each pod, the CPU request of each of its containers. The last one repeats.
    requests: &'a [&'a str],
    /// For each pod, the millicores that each of its containers uses. Further pods have no metrics.
    usages: &'a [i64],
    /// The target utilization in percent.
    target: i32,
    tolerance: Tolerance,
    want_replicas: i32,
    want_utilization: i32,
}

const DEFAULT_CASE: Case<'static> = Case {
    what: "",
    replicas: 0,
    states: "",
    requests: &["1"],
    usages: &[],
    target: 0,
    tolerance: Tolerance { down: 0.1, up: 0.1 },
    want_replicas: 0,
    want_utilization: 0,
};

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn utilization_is_computed_as_in_upstream() {
    let tuning = tuning();
    let uneven: &[&str] = &["0.9", "1", "1.1"];
    #[rustfmt::skip] // a table
    let cases = [
        Case { what: "scale up",
            replicas: 3, states: "RRR", usages: &[300, 500, 700], target: 30,
            want_replicas: 5, want_utilization: 50, ..DEFAULT_CASE },
        Case { what: "an unready pod dampens the scale-up",
            replicas: 3, states: "URR", usages: &[300, 500, 700], target: 30,
            want_replicas: 4, want_utilization: 60, ..DEFAULT_CASE },
        Case { what: "a hot pod dampens the scale-up",
            replicas: 3, states: "HRR", usages: &[300, 500, 700], target: 30,
            want_replicas: 4, want_utilization: 60, ..DEFAULT_CASE },
        // With two idle pods, 40% becomes 13%, which is below the target. So the size stays.
        Case { what: "unready pods are ignored",
            replicas: 3, states: "RUU", usages: &[400, 500, 700], target: 30,
            want_replicas: 3, want_utilization: 40, ..DEFAULT_CASE },
        Case { what: "failed pods are ignored",
            replicas: 2, states: "RRFF", usages: &[500, 700], target: 30,
            want_replicas: 4, want_utilization: 60, ..DEFAULT_CASE },
        Case { what: "deleted pods are ignored",
            replicas: 2, states: "RRDD", usages: &[500, 700], target: 30,
            want_replicas: 4, want_utilization: 60, ..DEFAULT_CASE },
        Case { what: "scale down",
            replicas: 5, states: "RRRRR", usages: &[100, 300, 500, 250, 250], target: 50,
            want_replicas: 3, want_utilization: 28, ..DEFAULT_CASE },
        Case { what: "scale down without unready pods",
            replicas: 5, states: "RRRUU", usages: &[100, 300, 500, 250, 250], target: 50,
            want_replicas: 2, want_utilization: 30, ..DEFAULT_CASE },
        Case { what: "scale down without pending pods",
            replicas: 5, states: "RPPPP", usages: &[100], target: 50,
            want_replicas: 1, want_utilization: 10, ..DEFAULT_CASE },
        Case { what: "scale down without hot pods",
            replicas: 5, states: "RRRHH", usages: &[100, 300, 500, 250, 250], target: 50,
            want_replicas: 2, want_utilization: 30, ..DEFAULT_CASE },
        Case { what: "scale down, some being deleted",
            replicas: 5, states: "RRRRRDD", usages: &[100, 300, 500, 250, 250], target: 50,
            want_replicas: 3, want_utilization: 28, ..DEFAULT_CASE },
        Case { what: "within tolerance",
            replicas: 3, states: "RRR", usages: &[1010, 1030, 1020], target: 100,
            requests: uneven,
            want_replicas: 3, want_utilization: 102, ..DEFAULT_CASE },
        Case { what: "zero tolerance",
            replicas: 3, states: "RRR", usages: &[909, 1010, 1111], target: 100,
            requests: uneven, tolerance: Tolerance { down: 0.0, up: 0.0 },
            want_replicas: 4, want_utilization: 101 },
        Case { what: "within a large scale-up tolerance",
            replicas: 3, states: "RRR", usages: &[1890, 1910, 1900], target: 100,
            requests: uneven, tolerance: Tolerance { down: 0.1, up: 2.0 },
            want_replicas: 3, want_utilization: 190 },
        Case { what: "outside a small scale-up tolerance",
            replicas: 3, states: "RRR", usages: &[1100, 1080, 1090], target: 100,
            requests: uneven, tolerance: Tolerance { down: 2.0, up: 0.08 },
            want_replicas: 4, want_utilization: 109 },
        Case { what: "within the scale-down tolerance",
            replicas: 3, states: "RRR", usages: &[660, 640, 650], target: 100,
            requests: uneven, tolerance: Tolerance { down: 0.36, up: 0.1 },
            want_replicas: 3, want_utilization: 65 },
        Case { what: "outside the scale-down tolerance",
            replicas: 3, states: "RRR", usages: &[660, 640, 650], target: 100,
            requests: uneven, tolerance: Tolerance { down: 0.34, up: 0.1 },
            want_replicas: 2, want_utilization: 65 },
        Case { what: "metrics of more pods than exist",
            replicas: 4, states: "RRRR", usages: &[4000, 9500, 3000, 7000, 3200, 2000], target: 100,
            want_replicas: 24, want_utilization: 587, ..DEFAULT_CASE },
        Case { what: "some metrics missing, down",
            replicas: 4, states: "RRRR", usages: &[400, 95], target: 100,
            want_replicas: 3, want_utilization: 24, ..DEFAULT_CASE },
        Case { what: "one missing, on target",
            replicas: 2, states: "RR", usages: &[1000], target: 100,
            want_replicas: 2, want_utilization: 100, ..DEFAULT_CASE },
        Case { what: "one missing, above target",
            replicas: 2, states: "RR", usages: &[1900], target: 100,
            want_replicas: 2, want_utilization: 190, ..DEFAULT_CASE },
        Case { what: "one missing, below target",
            replicas: 2, states: "RR", usages: &[600], target: 100,
            want_replicas: 2, want_utilization: 60, ..DEFAULT_CASE },
        Case { what: "unready and missing, nothing to do",
            replicas: 3, states: "URR", usages: &[100, 450], target: 50,
            want_replicas: 3, want_utilization: 45, ..DEFAULT_CASE },
        Case { what: "unready and missing, up",
            replicas: 3, states: "URR", usages: &[100, 2000], target: 50,
            want_replicas: 4, want_utilization: 200, ..DEFAULT_CASE },
        Case { what: "unready and missing, down",
            replicas: 4, states: "URRR", usages: &[100, 100, 100], target: 50,
            want_replicas: 3, want_utilization: 10, ..DEFAULT_CASE },
        Case { what: "a target over 100",
            replicas: 4, states: "URRR", usages: &[200, 100, 100], target: 300,
            requests: &["1", "1", "2", "2"],
            want_replicas: 2, want_utilization: 6, ..DEFAULT_CASE },
        // (10 + 10 + 100) / 50 gives 3 pods, but usage below the target must not scale up.
        Case { what: "a surge pod of a rolling update",
            replicas: 2, states: "RRR", usages: &[100, 100], target: 50,
            want_replicas: 2, want_utilization: 10, ..DEFAULT_CASE },
    ];
    for case in cases {
        let what = case.what;
        let pods = pods(case.states, case.requests);
        let tolerance = (case.tolerance.down, case.tolerance.up);
        let calculator = calculator_for(&pods, case.replicas, tolerance, &tuning);
        // Measure the whole pod first, and then only one of its two containers.
        let pod_usages: Vec<i64> = case.usages.iter().map(|usage| usage * 2).collect();
        let found = calculator
            .by_utilization(samples(&pod_usages), "cpu", None, case.target)
            .unwrap();
        assert_eq!(
            (found.replicas, found.utilization),
            (case.want_replicas, Some(case.want_utilization)),
            "{what}"
        );
        let one = calculator
            .by_utilization(samples(case.usages), "cpu", Some("two"), case.target)
            .unwrap();
        assert_eq!(one.replicas, case.want_replicas, "{what}, of one container");
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn averages_and_values_are_computed_as_in_upstream() {
    let tuning = tuning();
    // A per-pod metric with an `AverageValue` target. `want` is the replicas and the average.
    for (what, replicas, states, values, target, tolerance, want) in [
        (
            "up",
            3,
            "RRR",
            &[20_000, 10_000, 30_000][..],
            15_000,
            DEFAULT_TOLERANCE,
            (4, 20_000),
        ),
        (
            "an unready pod's metric counts",
            3,
            "RRU",
            &[50_000, 10_000, 30_000],
            15_000,
            DEFAULT_TOLERANCE,
            (6, 30_000),
        ),
        (
            "down",
            5,
            "RRRRR",
            &[12_000; 5],
            20_000,
            DEFAULT_TOLERANCE,
            (3, 12_000),
        ),
        (
            "within tolerance",
            3,
            "RRR",
            &[20_000, 21_000, 21_000],
            20_000,
            DEFAULT_TOLERANCE,
            (3, 20_666),
        ),
        (
            "outside tolerance",
            3,
            "RRR",
            &[20_000, 21_000, 21_000],
            20_000,
            TIGHT_UPWARDS,
            (4, 20_666),
        ),
        (
            "two missing",
            5,
            "RRRRR",
            &[20_000, 19_000, 21_000],
            20_000,
            DEFAULT_TOLERANCE,
            (5, 20_000),
        ),
        (
            "a surge pod of a rolling update",
            2,
            "RRR",
            &[10_000, 10_000],
            17_000,
            DEFAULT_TOLERANCE,
            (2, 10_000),
        ),
    ] {
        let pods = pods(states, &["1"]);
        let found = calculator_for(&pods, replicas, tolerance, &tuning)
            .by_average(samples(values), "", target)
            .unwrap();
        assert_eq!((found.replicas, found.usage), want, "average: {what}");
    }
    // An object metric with a `Value` target. `want` is the replicas.
    for (what, replicas, states, usage, target, tolerance, want) in [
        ("up", 3, "RRR", 20_000, 15_000, DEFAULT_TOLERANCE, 4),
        (
            "the count saturates at i32::MAX",
            3,
            "RRR",
            i64::MAX,
            1,
            DEFAULT_TOLERANCE,
            i32::MAX,
        ),
        (
            "unready pods are ignored",
            3,
            "URU",
            50_000,
            10_000,
            DEFAULT_TOLERANCE,
            5,
        ),
        ("down", 5, "RRRRR", 12_000, 20_000, DEFAULT_TOLERANCE, 3),
        (
            "within tolerance",
            3,
            "RRR",
            20_666,
            20_000,
            DEFAULT_TOLERANCE,
            3,
        ),
        (
            "outside tolerance",
            3,
            "RRR",
            20_666,
            20_000,
            TIGHT_UPWARDS,
            4,
        ),
        (
            "no scale-down while above the target, unlike upstream",
            3,
            "URU",
            8600,
            4400,
            DEFAULT_TOLERANCE,
            3,
        ),
    ] {
        let pods = pods(states, &["1"]);
        let found = calculator_for(&pods, replicas, tolerance, &tuning)
            .by_value(usage, target)
            .unwrap();
        assert_eq!(
            (found.replicas, found.usage),
            (want, usage),
            "value: {what}"
        );
    }
    // An object metric with an `AverageValue` target. `current` is the number of replicas, and
    // `want` is the new number and the value per pod.
    for (what, current, usage, target, tolerance, want) in [
        ("up", 3, 8600, 2150, DEFAULT_TOLERANCE, (4, 2867)),
        ("down", 5, 8600, 2867, DEFAULT_TOLERANCE, (3, 1720)),
        (
            "within tolerance",
            3,
            8600,
            2900,
            DEFAULT_TOLERANCE,
            (3, 2867),
        ),
        ("outside tolerance", 3, 8600, 2800, TIGHT_UPWARDS, (4, 2867)),
        (
            "the count saturates at i32::MAX",
            1,
            i64::MAX,
            1,
            DEFAULT_TOLERANCE,
            (i32::MAX, i64::MAX),
        ),
        ("zero replicas", 0, 20_000, 5000, DEFAULT_TOLERANCE, (4, 0)),
        (
            "zero replicas and no load",
            0,
            0,
            5000,
            DEFAULT_TOLERANCE,
            (0, 0),
        ),
    ] {
        let found = calculator_for(&[], current, tolerance, &tuning).by_share(usage, target);
        assert_eq!((found.replicas, found.usage), want, "share: {what}");
    }
}

#[test]
fn a_failed_calculation_gives_its_reason() {
    let tuning = tuning();
    let (none, some) = (pods("", &["1"]), pods("RR", &["1"]));
    let error_for = |pods: &[Outline<Pod>], samples: Samples, container: Option<&str>| {
        calculator_for(pods, 2, DEFAULT_TOLERANCE, &tuning)
            .by_utilization(samples, "cpu", container, 50)
            .unwrap_err()
    };
    assert_eq!(error_for(&none, samples(&[1]), None), NO_PODS);
    assert!(
        error_for(&some, Samples::new(), None)
            .starts_with("did not receive metrics for targeted pods")
    );
    assert!(
        error_for(&some, samples(&[1]), Some("none"))
            .starts_with("container none not found in Pod p")
    );
    let of_an_unknown_pod = samples(&[1])
        .into_values()
        .map(|sample| ("older".to_owned(), sample))
        .collect();
    assert_eq!(
        error_for(&some, of_an_unknown_pod, None),
        "no metrics returned matched known pods"
    );
}

/// For any measurements, pods with missing metrics never cause a larger scale-down than if they were on target.
#[test]
fn nothing_is_scaled_in_because_data_is_missing() {
    let tuning = tuning();
    for seed in 0..2000 {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(1..12);
        let states: String = (0..count)
            .map(|_| ['R', 'R', 'U', 'H', 'P'][random.random_range(0..5)])
            .collect();
        let pods = pods(&states, &["500m"]);
        let (target, replicas) = (random.random_range(1..300), count);
        let all: Vec<i64> = (0..count).map(|_| random.random_range(0..4000)).collect();
        let calculator = calculator_for(&pods, replicas, DEFAULT_TOLERANCE, &tuning);
        let mut known = samples(&all);
        known.retain(|_, _| random.random_bool(0.6));
        let missing = pods.iter().filter(|pod| {
            phase(pod) == "Running" && !known.contains_key(pod.metadata.name.as_ref().unwrap())
        });
        let missing = missing.count() as i32;
        let Ok(found) = calculator.by_utilization(known, "cpu", None, target) else {
            continue;
        };
        // A scale-down keeps at least one replica for each pod without metrics.
        let scales_down = found.replicas < replicas;
        let least_allowed = if scales_down { missing } else { 0 };
        assert!(found.replicas >= least_allowed, "seed {seed}: {found:?}");
        let ratio = f64::from(found.utilization.unwrap()) / f64::from(target);
        if calculator.tolerance.contains(ratio) {
            assert_eq!(
                found.replicas, replicas,
                "seed {seed}: still inside tolerance"
            );
        }
        // Above the target, missing metrics cause no scale-down.
        if ratio > 1.0 && missing != 0 {
            assert!(!scales_down, "seed {seed}: {found:?}");
        }
    }
}
