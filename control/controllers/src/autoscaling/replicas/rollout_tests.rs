//! Tests the autoscaler's replica calculation when the number of pods differs from `spec.replicas`,
//! as it does during a rollout or when the selector matches finished pods.
//!
//! Pods are written as letters: `R` is ready and `U` is unready. A `usage` is a metric's value in
//! thousandths. The tolerance is 10% in both directions.

use super::tests::{DEFAULT_TOLERANCE, calculator_for, pods, samples, tuning};
use super::*;

/// The metric's target value.
const TARGET: i64 = 1000;
/// The CPU request of the test pods, which have two containers each.
const ONE_CPU_PER_CONTAINER: &[&str] = &["1"];
/// The resource name of a metric that is neither CPU nor memory.
const CUSTOM_METRIC: &str = "";

#[test]
fn extra_or_missing_pods_never_reverse_the_direction_of_scaling() {
    let tuning = tuning();
    // Each pod reports `usage`, so the load needs `pods * usage / TARGET` pods.
    for (spec_replicas, states, usage, expected) in [
        // The load needs 3 pods, but a usage below the target never scales up.
        (2, "RRRR", 750, 2),
        // The load needs 1 or 6 pods. These sizes are in the usage's direction, so they apply.
        (2, "RRRR", 200, 1),
        (2, "RRRR", 1500, 6),
        // The load needs 3 or 2 pods, but a usage above the target never scales down.
        (4, "RR", 1500, 4),
        (9, "R", 1500, 9),
        // Spread over `spec.replicas` pods, these loads are within the tolerance of 10%.
        (10, "RRRRRRRR", 1350, 10),
        (20, &"R".repeat(22), 836, 20),
    ] {
        let pods = pods(states, ONE_CPU_PER_CONTAINER);
        let calculator = calculator_for(&pods, spec_replicas, DEFAULT_TOLERANCE, &tuning);
        let proposal =
            calculator.by_average(samples(&vec![usage; states.len()]), CUSTOM_METRIC, TARGET);
        assert_eq!(proposal.unwrap().replicas, expected, "{states} at {usage}");
    }
}

#[test]
fn a_rollout_does_not_change_the_size_for_a_constant_total_load() {
    let tuning = tuning();
    // The numbers of ready and unready pods while `spec.replicas` is 10.
    for (ready, unready) in [
        (10, 0),
        (10, 1),
        (11, 0),
        (13, 2),
        (20, 0),
        (8, 2),
        (8, 0),
        (0, 10),
    ] {
        let pods = pods(
            &("R".repeat(ready) + &"U".repeat(unready)),
            ONE_CPU_PER_CONTAINER,
        );
        let mut calculator = calculator_for(&pods, 10, DEFAULT_TOLERANCE, &tuning);
        calculator.status_replicas = pods.len() as i32;
        for (usage, expected) in [(910, 10), (1000, 10), (1090, 10), (500, 5), (1500, 15)] {
            let what = format!("{ready} ready and {unready} unready at {usage}");
            // An `AverageValue` metric reports the total load, which is that of 10 pods.
            let replicas = calculator.by_share(10 * usage, TARGET).replicas;
            assert_eq!(replicas, expected, "AverageValue: {what}");
            // For a `Value` metric, skip a scale-up with fewer than 10 ready pods. As in
            // Kubernetes, it multiplies only the ready pods, and so gives a smaller size.
            if expected <= 10 || ready >= 10 {
                let value = calculator.by_value(usage, TARGET).unwrap().replicas;
                assert_eq!(value, expected, "Value: {what}");
            }
        }
    }
}

#[test]
fn a_finished_pod_without_cpu_requests_is_ignored() {
    let (tuning, mut pods) = (tuning(), pods("R", ONE_CPU_PER_CONTAINER));
    let finished = serde_json::json!({"metadata": {"name": "migrate"}, "spec": {"containers": [{"name": "c"}]}, "status": {"phase": "Succeeded"}});
    pods.push(serde_json::from_value::<Pod>(finished).unwrap().into());
    let spec_replicas = 1;
    let calculator = calculator_for(&pods, spec_replicas, DEFAULT_TOLERANCE, &tuning);
    let all_containers = None;
    let target_percent = 50;
    // The running pod uses 3 CPUs and requests 2. That is 150%, or three times the target.
    let proposal =
        calculator.by_utilization(samples(&[3000]), "cpu", all_containers, target_percent);
    assert_eq!(proposal.unwrap().replicas, 3);
}
