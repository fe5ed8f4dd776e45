//! Tests the autoscaler's replica calculation with upstream's cases (`replica_calculator_test.go`),
//! and with invariants for random measurements. A *level* is a metric's value in thousandths.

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
fn pod(index: usize, kind: char, request: &str) -> Outline<Pod> {
    let ago = |seconds: i64| caravel_api::time::rfc3339(caravel_api::time::after(now(), -seconds));
    let start = if kind == 'H' { 0 } else { 180 };
    let ready = json!({"type": "Ready", "status": if "RH".contains(kind) { "True" } else { "False" }, "lastTransitionTime": ago(start)});
    let container = |name: &str| json!({"name": name, "resources": {"requests": {"cpu": request}}});
    let mut pod = json!({
        "metadata": {"name": format!("p{index}")},
        "spec": {"containers": [container("one"), container("two")]},
        "status": {"phase": match kind { 'P' => "Pending", 'F' => "Failed", _ => "Running" }, "startTime": ago(start), "conditions": [ready]},
    });
    if kind == 'D' {
        pod["metadata"]["deletionTimestamp"] = ago(1).into();
    }
    serde_json::from_value::<Pod>(pod).unwrap().into()
}

pub(super) fn pods(kinds: &str, requests: &[&str]) -> Vec<Outline<Pod>> {
    let request = |index: usize| requests.get(index).or(requests.last()).unwrap();
    kinds
        .chars()
        .enumerate()
        .map(|(index, kind)| pod(index, kind, request(index)))
        .collect()
}

pub(super) fn samples(levels: &[i64]) -> Samples {
    let sample = |value| Sample {
        value,
        at: now(),
        window: Duration::from_secs(60),
    };
    levels
        .iter()
        .enumerate()
        .map(|(index, level)| (format!("p{index}"), sample(*level)))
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
pub(super) fn counting<'a>(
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

/// The default tolerance.
const USUAL: (f64, f64) = (0.1, 0.1);

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn utilization_is_computed_as_in_upstream() {
    let tuning = tuning();
    let uneven: &[&str] = &["0.9", "1", "1.1"];
    // The columns are a label, `spec.replicas`, the pods' states, the CPU requests, the CPU usages,
    // the target in percent, the tolerance, and the expected replicas and utilization. Requests and
    // usages are listed by pod, and apply to each of the pod's two containers.
    for (what, replicas, kinds, requests, levels, target, tolerance, want) in [
        (
            "scale up",
            3,
            "RRR",
            &["1"][..],
            &[300, 500, 700][..],
            30,
            USUAL,
            (5, 50),
        ),
        (
            "an unready pod dampens the scale-up",
            3,
            "URR",
            &["1"],
            &[300, 500, 700],
            30,
            USUAL,
            (4, 60),
        ),
        (
            "a hot pod dampens the scale-up",
            3,
            "HRR",
            &["1"],
            &[300, 500, 700],
            30,
            USUAL,
            (4, 60),
        ),
        (
            "unready pods are ignored",
            3,
            "RUU",
            &["1"],
            &[400, 500, 700],
            30,
            USUAL,
            (3, 40),
        ),
        (
            "failed pods are ignored",
            2,
            "RRFF",
            &["1"],
            &[500, 700],
            30,
            USUAL,
            (4, 60),
        ),
        (
            "deleted pods are ignored",
            2,
            "RRDD",
            &["1"],
            &[500, 700],
            30,
            USUAL,
            (4, 60),
        ),
        (
            "scale down",
            5,
            "RRRRR",
            &["1"],
            &[100, 300, 500, 250, 250],
            50,
            USUAL,
            (3, 28),
        ),
        (
            "scale down without unready pods",
            5,
            "RRRUU",
            &["1"],
            &[100, 300, 500, 250, 250],
            50,
            USUAL,
            (2, 30),
        ),
        (
            "scale down without pending pods",
            5,
            "RPPPP",
            &["1"],
            &[100],
            50,
            USUAL,
            (1, 10),
        ),
        (
            "scale down without hot pods",
            5,
            "RRRHH",
            &["1"],
            &[100, 300, 500, 250, 250],
            50,
            USUAL,
            (2, 30),
        ),
        (
            "scale down, some being deleted",
            5,
            "RRRRRDD",
            &["1"],
            &[100, 300, 500, 250, 250],
            50,
            USUAL,
            (3, 28),
        ),
        (
            "within tolerance",
            3,
            "RRR",
            uneven,
            &[1010, 1030, 1020],
            100,
            USUAL,
            (3, 102),
        ),
        (
            "zero tolerance",
            3,
            "RRR",
            uneven,
            &[909, 1010, 1111],
            100,
            (0.0, 0.0),
            (4, 101),
        ),
        (
            "within a large scale-up tolerance",
            3,
            "RRR",
            uneven,
            &[1890, 1910, 1900],
            100,
            (0.1, 2.0),
            (3, 190),
        ),
        (
            "outside a small scale-up tolerance",
            3,
            "RRR",
            uneven,
            &[1100, 1080, 1090],
            100,
            (2.0, 0.08),
            (4, 109),
        ),
        (
            "within the scale-down tolerance",
            3,
            "RRR",
            uneven,
            &[660, 640, 650],
            100,
            (0.36, 0.1),
            (3, 65),
        ),
        (
            "outside the scale-down tolerance",
            3,
            "RRR",
            uneven,
            &[660, 640, 650],
            100,
            (0.34, 0.1),
            (2, 65),
        ),
        (
            "metrics of more pods than exist",
            4,
            "RRRR",
            &["1"],
            &[4000, 9500, 3000, 7000, 3200, 2000],
            100,
            USUAL,
            (24, 587),
        ),
        (
            "some metrics missing, down",
            4,
            "RRRR",
            &["1"],
            &[400, 95],
            100,
            USUAL,
            (3, 24),
        ),
        (
            "one missing, on target",
            2,
            "RR",
            &["1"],
            &[1000],
            100,
            USUAL,
            (2, 100),
        ),
        (
            "one missing, above target",
            2,
            "RR",
            &["1"],
            &[1900],
            100,
            USUAL,
            (2, 190),
        ),
        (
            "one missing, below target",
            2,
            "RR",
            &["1"],
            &[600],
            100,
            USUAL,
            (2, 60),
        ),
        (
            "unready and missing, nothing to do",
            3,
            "URR",
            &["1"],
            &[100, 450],
            50,
            USUAL,
            (3, 45),
        ),
        (
            "unready and missing, up",
            3,
            "URR",
            &["1"],
            &[100, 2000],
            50,
            USUAL,
            (4, 200),
        ),
        (
            "unready and missing, down",
            4,
            "URRR",
            &["1"],
            &[100, 100, 100],
            50,
            USUAL,
            (3, 10),
        ),
        (
            "a target over 100",
            4,
            "URRR",
            &["1", "1", "2", "2"],
            &[200, 100, 100],
            300,
            USUAL,
            (2, 6),
        ),
        (
            "a surge pod of a rolling update",
            2,
            "RRR",
            &["1"],
            &[100, 100],
            50,
            USUAL,
            (2, 10),
        ),
    ] {
        let pods = pods(kinds, requests);
        let both: Vec<i64> = levels.iter().map(|level| level * 2).collect();
        let calculator = counting(&pods, replicas, tolerance, &tuning);
        let found = calculator
            .by_utilization(samples(&both), "cpu", None, target)
            .unwrap();
        assert_eq!(
            (found.replicas, found.utilization),
            (want.0, Some(want.1)),
            "{what}"
        );
        let one = calculator
            .by_utilization(samples(levels), "cpu", Some("two"), target)
            .unwrap();
        assert_eq!(one.replicas, want.0, "{what}, of one container");
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn averages_and_values_are_computed_as_in_upstream() {
    let tuning = tuning();
    // A per-pod metric with an `AverageValue` target. `want` is the replicas and the average.
    for (what, replicas, kinds, levels, target, tolerance, want) in [
        (
            "up",
            3,
            "RRR",
            &[20_000, 10_000, 30_000][..],
            15_000,
            USUAL,
            (4, 20_000),
        ),
        (
            "an unready pod's metric counts",
            3,
            "RRU",
            &[50_000, 10_000, 30_000],
            15_000,
            USUAL,
            (6, 30_000),
        ),
        ("down", 5, "RRRRR", &[12_000; 5], 20_000, USUAL, (3, 12_000)),
        (
            "within tolerance",
            3,
            "RRR",
            &[20_000, 21_000, 21_000],
            20_000,
            USUAL,
            (3, 20_666),
        ),
        (
            "outside tolerance",
            3,
            "RRR",
            &[20_000, 21_000, 21_000],
            20_000,
            (0.1, 0.01),
            (4, 20_666),
        ),
        (
            "two missing",
            5,
            "RRRRR",
            &[20_000, 19_000, 21_000],
            20_000,
            USUAL,
            (5, 20_000),
        ),
        (
            "a surge pod of a rolling update",
            2,
            "RRR",
            &[10_000, 10_000],
            17_000,
            USUAL,
            (2, 10_000),
        ),
    ] {
        let pods = pods(kinds, &["1"]);
        let found = counting(&pods, replicas, tolerance, &tuning)
            .by_average(samples(levels), "", target)
            .unwrap();
        assert_eq!((found.replicas, found.usage), want, "average: {what}");
    }
    // An object metric with a `Value` target. `want` is the replicas.
    for (what, replicas, kinds, usage, target, tolerance, want) in [
        ("up", 3, "RRR", 20_000, 15_000, USUAL, 4),
        (
            "the count saturates at i32::MAX",
            3,
            "RRR",
            i64::MAX,
            1,
            USUAL,
            i32::MAX,
        ),
        (
            "unready pods are ignored",
            3,
            "URU",
            50_000,
            10_000,
            USUAL,
            5,
        ),
        ("down", 5, "RRRRR", 12_000, 20_000, USUAL, 3),
        ("within tolerance", 3, "RRR", 20_666, 20_000, USUAL, 3),
        (
            "outside tolerance",
            3,
            "RRR",
            20_666,
            20_000,
            (0.1, 0.01),
            4,
        ),
        (
            "no scale-down while above the target, unlike upstream",
            3,
            "URU",
            8600,
            4400,
            USUAL,
            3,
        ),
    ] {
        let pods = pods(kinds, &["1"]);
        let found = counting(&pods, replicas, tolerance, &tuning)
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
        ("up", 3, 8600, 2150, USUAL, (4, 2867)),
        ("down", 5, 8600, 2867, USUAL, (3, 1720)),
        ("within tolerance", 3, 8600, 2900, USUAL, (3, 2867)),
        ("outside tolerance", 3, 8600, 2800, (0.1, 0.01), (4, 2867)),
        (
            "the count saturates at i32::MAX",
            1,
            i64::MAX,
            1,
            USUAL,
            (i32::MAX, i64::MAX),
        ),
        ("zero replicas", 0, 20_000, 5000, USUAL, (4, 0)),
        ("zero replicas and no load", 0, 0, 5000, USUAL, (0, 0)),
    ] {
        let found = counting(&[], current, tolerance, &tuning).by_share(usage, target);
        assert_eq!((found.replicas, found.usage), want, "share: {what}");
    }
}

#[test]
fn a_failed_calculation_gives_its_reason() {
    let tuning = tuning();
    let (none, some) = (pods("", &["1"]), pods("RR", &["1"]));
    let error_for = |pods: &[Outline<Pod>], samples: Samples, container: Option<&str>| {
        counting(pods, 2, USUAL, &tuning)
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
        let kinds: String = (0..count)
            .map(|_| ['R', 'R', 'U', 'H', 'P'][random.random_range(0..5)])
            .collect();
        let pods = pods(&kinds, &["500m"]);
        let (target, replicas) = (random.random_range(1..300), count);
        let all: Vec<i64> = (0..count).map(|_| random.random_range(0..4000)).collect();
        let calculator = counting(&pods, replicas, USUAL, &tuning);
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
        assert!(
            found.replicas >= missing * i32::from(found.replicas < replicas),
            "seed {seed}: {found:?}"
        );
        let ratio = f64::from(found.utilization.unwrap()) / f64::from(target);
        if calculator.tolerance.contains(ratio) {
            assert_eq!(
                found.replicas, replicas,
                "seed {seed}: still inside tolerance"
            );
        }
        // `<=` on booleans is implication: above the target, missing metrics cause no scale-down.
        assert!(
            (ratio > 1.0) <= (found.replicas >= replicas || missing == 0),
            "seed {seed}: {found:?}"
        );
    }
}
