//! Tests the autoscaler's replica calculation when the number of pods differs from `spec.replicas`,
//! as it does during a rollout or when the selector matches finished pods.
//!
//! Pods are written as letters: `R` is ready and `U` is unready. A `level` is a metric's value in
//! thousandths, and its target is 1000. `counting` builds the calculator from the pods,
//! `spec.replicas`, and the tolerances for scaling down and up.

use super::tests::{counting, pods, samples, tuning};
use super::*;

#[test]
fn extra_or_missing_pods_never_reverse_the_direction_of_scaling() {
    let tuning = tuning();
    for (spec_replicas, kinds, level, expected) in [
        // The load needs 3 pods, but a level below the target never scales up.
        (2, "RRRR", 750, 2),
        // These two results agree with the direction of the level, so they apply.
        (2, "RRRR", 200, 1),
        (2, "RRRR", 1500, 6),
        // The load needs 3 or 2 pods, but a level above the target never scales down.
        (4, "RR", 1500, 4),
        (9, "R", 1500, 9),
        // Spread over `spec.replicas` pods, these loads are within the tolerance of 10%.
        (10, "RRRRRRRR", 1350, 10),
        (20, &"R".repeat(22), 836, 20),
    ] {
        let pods = pods(kinds, &["1"]);
        let calculator = counting(&pods, spec_replicas, (0.1, 0.1), &tuning);
        let proposal = calculator.by_average(samples(&vec![level; kinds.len()]), "", 1000);
        assert_eq!(proposal.unwrap().replicas, expected, "{kinds} at {level}");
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
        let pods = pods(&("R".repeat(ready) + &"U".repeat(unready)), &["1"]);
        let mut calculator = counting(&pods, 10, (0.1, 0.1), &tuning);
        calculator.status_replicas = pods.len() as i32;
        for (level, expected) in [(910, 10), (1000, 10), (1090, 10), (500, 5), (1500, 15)] {
            let what = format!("{ready} ready and {unready} unready at {level}");
            // `by_share` divides the total load among the pods.
            let replicas = calculator.by_share(10 * level, 1000).replicas;
            assert_eq!(replicas, expected, "AverageValue: {what}");
            // Above the target, pods that are still starting slow the growth, as in Kubernetes.
            if expected <= 10 || ready >= 10 {
                let value = calculator.by_value(level, 1000).unwrap().replicas;
                assert_eq!(value, expected, "Value: {what}");
            }
        }
    }
}

#[test]
fn a_finished_pod_without_cpu_requests_is_ignored() {
    let (tuning, mut pods) = (tuning(), pods("R", &["1"]));
    let finished = serde_json::json!({"metadata": {"name": "migrate"}, "spec": {"containers": [{"name": "c"}]}, "status": {"phase": "Succeeded"}});
    pods.push(serde_json::from_value::<Pod>(finished).unwrap().into());
    let proposal =
        counting(&pods, 1, (0.1, 0.1), &tuning).by_utilization(samples(&[3000]), "cpu", None, 50);
    assert_eq!(proposal.unwrap().replicas, 3);
}
