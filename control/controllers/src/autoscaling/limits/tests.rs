//! Tests how scaling policies and stabilization windows limit an autoscaler's recommendation. It
//! has upstream's cases (`TestScaleUpOneMetricEmpty` and the following,
//! `TestNormalizeDesiredReplicas`, `TestScalingWithRules`), and invariants for random inputs.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::*;

/// The default stabilization window for scaling down.
const WINDOW: Duration = Duration::from_secs(300);
const NOW: Moment = Duration::from_secs(10_000);

fn behavior(value: Value) -> Option<HorizontalPodAutoscalerBehavior> {
    serde_json::from_value(value).unwrap()
}

/// Builds an autoscaler's history. `recommended` has pairs of (seconds ago, replicas), and
/// `changes` has pairs of (seconds ago, replicas added or removed).
fn memory(recommended: &[(u64, i32)], changes: &[(u64, i32)]) -> Memory {
    let mut memory = Memory::default();
    for (ago, replicas) in recommended {
        memory.recommend(NOW - Duration::from_secs(*ago), *replicas);
    }
    for (ago, by) in changes {
        memory.record_rescale(NOW - Duration::from_secs(*ago), *by);
    }
    memory
}

#[test]
fn without_behavior() {
    let bounds = Bounds { min: 2, max: 20 };
    // The columns are the current size, the new recommendation, earlier recommendations, the
    // expected size, and the expected reasons of `AbleToScale` and `ScalingLimited`.
    for (current, wanted, recommended, expected, able, reason) in [
        (3, 5, &[][..], 5, "ReadyForNewScale", "DesiredWithinRange"),
        // One step may at most double the size, or raise it to 4.
        (1, 20, &[], 4, "ReadyForNewScale", "ScaleUpLimit"),
        (5, 20, &[], 10, "ReadyForNewScale", "ScaleUpLimit"),
        (15, 30, &[], 20, "ReadyForNewScale", "TooManyReplicas"),
        (5, 1, &[], 2, "ReadyForNewScale", "TooFewReplicas"),
        // The highest recommendation of the last 300 s wins: 4 here, and 3 in the next row.
        (
            5,
            2,
            &[(299, 4), (120, 3)],
            4,
            "ScaleDownStabilized",
            "DesiredWithinRange",
        ),
        (
            5,
            2,
            &[(301, 4), (120, 3)],
            3,
            "ScaleDownStabilized",
            "DesiredWithinRange",
        ),
    ] {
        let mut memory = memory(recommended, &[]);
        let found = limit(None, &bounds, current, wanted, &mut memory, NOW, WINDOW);
        // `able_to_scale` is (reason, message), and `scaling_limited` is (status, reason, message).
        assert_eq!(
            (
                found.replicas,
                found.able_to_scale.0,
                found.scaling_limited.1
            ),
            (expected, able, reason),
            "{current} -> {wanted}"
        );
        assert_eq!(found.scaling_limited.0, reason != "DesiredWithinRange");
        assert_eq!(
            memory.recommended(NOW, Duration::from_secs(1)).next(),
            Some(wanted)
        );
    }
}

#[test]
#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn with_behavior() {
    let policy = |kind: &str, value: i32, period: i32| json!({"type": kind, "value": value, "periodSeconds": period});
    let up = |choice: &str, policies: Vec<Value>| json!({"scaleUp": {"selectPolicy": choice, "policies": policies, "stabilizationWindowSeconds": 0}});
    let down = |choice: &str, policies: Vec<Value>| json!({"scaleDown": {"selectPolicy": choice, "policies": policies, "stabilizationWindowSeconds": 0}});
    // The default policies for scaling up.
    let defaults = || vec![policy("Pods", 4, 15), policy("Percent", 100, 15)];
    let both = || vec![policy("Pods", 4, 60), policy("Percent", 10, 60)];
    // Stabilization windows of `up` and `down` seconds, with policies that limit nothing.
    let stabilized = |up: i32, down: i32| {
        json!({"scaleUp": {"stabilizationWindowSeconds": up, "policies": [policy("Percent", 1000, 60)]},
               "scaleDown": {"stabilizationWindowSeconds": down, "policies": [policy("Percent", 100, 60)]}})
    };
    let bounds = Bounds { min: 1, max: 1000 };
    // The columns are a label, `spec.behavior`, the current size, the new recommendation, earlier
    // recommendations, earlier rescales, the expected size, and the reason of `ScalingLimited`.
    for (what, rules, current, wanted, recommended, changes, expected, reason) in [
        (
            "default scale-up: the Pods policy allows more",
            up("Max", defaults()),
            1,
            500,
            &[][..],
            &[][..],
            5,
            "ScaleUpLimit",
        ),
        (
            "default scale-up: the Percent policy allows more",
            up("Max", defaults()),
            100,
            500,
            &[],
            &[],
            200,
            "ScaleUpLimit",
        ),
        (
            "scale-up stops at maxReplicas",
            up("Max", vec![policy("Percent", 900, 60)]),
            500,
            2000,
            &[],
            &[],
            1000,
            "TooManyReplicas",
        ),
        (
            "Min selects the smaller scale-up",
            up("Min", both()),
            100,
            500,
            &[],
            &[],
            104,
            "ScaleUpLimit",
        ),
        (
            "Max selects the larger scale-up",
            up("Max", both()),
            100,
            500,
            &[],
            &[],
            110,
            "ScaleUpLimit",
        ),
        (
            "a percentage is rounded up",
            up("Max", vec![policy("Percent", 10, 60)]),
            5,
            500,
            &[],
            &[],
            6,
            "ScaleUpLimit",
        ),
        (
            "pods added within the period count against the limit",
            up("Max", vec![policy("Pods", 4, 60)]),
            103,
            500,
            &[],
            &[(61, 9), (59, 3)],
            104,
            "ScaleUpLimit",
        ),
        (
            "pods removed within the period raise the scale-up limit",
            up("Max", vec![policy("Pods", 4, 60)]),
            97,
            500,
            &[],
            &[(30, -3)],
            104,
            "ScaleUpLimit",
        ),
        (
            "no scale-up if the period's limit is already exceeded",
            up("Max", vec![policy("Pods", 4, 60)]),
            110,
            500,
            &[],
            &[(30, 10)],
            110,
            "ScaleUpLimit",
        ),
        (
            "scale-up is disabled",
            up("Disabled", defaults()),
            10,
            500,
            &[],
            &[],
            10,
            "ScaleUpLimit",
        ),
        (
            "a policy of 100% does not limit scale-down",
            down("Max", vec![policy("Percent", 100, 15)]),
            100,
            5,
            &[],
            &[],
            5,
            "DesiredWithinRange",
        ),
        (
            "Min selects the smaller scale-down",
            down("Min", both()),
            100,
            5,
            &[],
            &[],
            96,
            "ScaleDownLimit",
        ),
        (
            "Max selects the larger scale-down",
            down("Max", both()),
            100,
            5,
            &[],
            &[],
            90,
            "ScaleDownLimit",
        ),
        (
            "pods removed within the period count against the limit",
            down("Max", vec![policy("Pods", 4, 60)]),
            97,
            5,
            &[],
            &[(30, -3)],
            96,
            "ScaleDownLimit",
        ),
        (
            "scale-down is disabled",
            down("Disabled", both()),
            100,
            5,
            &[],
            &[],
            100,
            "ScaleDownLimit",
        ),
        (
            "scale-down stops at minReplicas",
            down("Max", vec![policy("Percent", 100, 15)]),
            3,
            0,
            &[],
            &[],
            1,
            "TooFewReplicas",
        ),
        (
            "scale-up stops at the window's lowest recommendation",
            stabilized(60, 0),
            3,
            9,
            &[(70, 1), (50, 5)],
            &[],
            5,
            "DesiredWithinRange",
        ),
        (
            "no scale-up if the window has a recommendation below the current size",
            stabilized(60, 0),
            3,
            9,
            &[(50, 2)],
            &[],
            3,
            "DesiredWithinRange",
        ),
        (
            "scale-down stops at the window's highest recommendation",
            stabilized(0, 300),
            9,
            2,
            &[(310, 9), (290, 6)],
            &[],
            6,
            "DesiredWithinRange",
        ),
    ] {
        let found = limit(
            behavior(rules).as_ref(),
            &bounds,
            current,
            wanted,
            &mut memory(recommended, changes),
            NOW,
            WINDOW,
        );
        assert_eq!(
            (found.replicas, found.scaling_limited.1),
            (expected, reason),
            "{what}"
        );
    }
}

/// The size always stays within the bounds. With `spec.behavior`, it also never overshoots the
/// recommendation. Without it, upstream may scale up to a higher recent recommendation.
#[test]
fn bounds_hold() {
    for seed in 0..5000 {
        let mut random = StdRng::seed_from_u64(seed);
        let min = random.random_range(1..10);
        let bounds = Bounds {
            min,
            max: random.random_range(min..100),
        };
        let current = random.random_range(bounds.min..=bounds.max);
        let wanted = random.random_range(-5..300);
        let mut history_from = |lowest: i32| -> Vec<(u64, i32)> {
            let mut times: Vec<u64> = (0..random.random_range(0..6))
                .map(|_| random.random_range(0..400))
                .collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times
                .into_iter()
                .map(|ago| (ago, random.random_range(lowest..40)))
                .collect()
        };
        let recommended = history_from(0);
        // A change is negative if it removed replicas.
        let changes = history_from(-40);
        let mut memory = memory(&recommended, &changes);
        let choice = ["Max", "Min", "Disabled"][random.random_range(0..3)];
        let policy = |random: &mut StdRng| {
            let kind = ["Pods", "Percent"][random.random_range(0..2)];
            json!({"type": kind, "value": random.random_range(1..200), "periodSeconds": random.random_range(1..300)})
        };
        let mut rules = || json!({"selectPolicy": choice, "policies": [policy(&mut random), policy(&mut random)]});
        let rules = json!({"scaleUp": rules(), "scaleDown": rules()});
        let behavior = if seed % 3 == 0 { None } else { behavior(rules) };
        let found = limit(
            behavior.as_ref(),
            &bounds,
            current,
            wanted,
            &mut memory,
            NOW,
            WINDOW,
        )
        .replicas;
        assert!(
            (bounds.min..=bounds.max).contains(&found),
            "seed {seed}: {found}"
        );
        let overshoots = behavior.is_some() && found > wanted.max(current);
        assert!(!overshoots, "seed {seed}: {found} of {wanted}");
        assert!(
            found >= wanted.min(current),
            "seed {seed}: {found} of {wanted}"
        );
    }
}
