//! A property test of the autoscaler: while one metric is above its target, a workload never
//! shrinks and never stays at zero, whatever its pods, policies and other metrics are.
//!
//! Each random case is written as `WORKLOAD | PODS | METRICS`, as in `decisions.txt`. For example:
//!
//! ```text
//! 2 0-8 there=3 | RRU | cpu 50% 900 - 903; value 500 fails
//!
//! 2 0-8 there=3       spec.replicas is 2, the bounds are 0 and 8, and status.replicas is 3
//! RRU                 two pods are ready, and one is unready
//! cpu 50% 900 - 903   the target is 50%, and the pods use 900m, an unknown amount and 903m
//! value 500 fails     a second metric has the target 500m, and cannot be read
//! ```

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::table_tests::Scenario;

/// Each kind of metric, with its target of 500m. `value` and `share` are object or external
/// metrics, whose target types are `Value` and `AverageValue`.
const METRICS: [&str; 7] = [
    "value 500",
    "share 500",
    "pods 500",
    "cpu 500",
    "cpu 50%",
    "memory 500",
    "memory 50%",
];
/// The kinds of `METRICS` that have a value when there are no pods.
const METRICS_WITHOUT_PODS: [&str; 2] = ["value 500", "share 500"];
/// The pod states to draw from: ready (`R`, the most likely), never ready (`U`), young and ready
/// (`Y`), young and unready (`y`), pending (`P`), failed (`F`), and terminating (`T`).
const POD_STATES: &[u8] = b"RRRRUYyPFT";
/// Metric values above the target.
const ABOVE: [i64; 6] = [501, 520, 560, 900, 5000, i64::MAX];
/// Values for the other metrics, on either side of the target.
const ANY: [i64; 7] = [-9, 0, 0, 0, 100, 480, 700];
/// The time of the second evaluation. It is later than every stabilization window below.
const LATER_SECONDS: u64 = 301;

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(random).unwrap()
}

/// Returns a metric of `kind` whose values are near a random one of `levels`. A `share` metric is a
/// total, so its level is multiplied by `share_divisor`.
fn metric(
    random: &mut StdRng,
    kind: &str,
    levels: &[i64],
    pods: usize,
    share_divisor: i64,
) -> String {
    let level = pick(random, levels);
    let sample = |_| {
        if random.random_bool(0.2) {
            "-".to_owned()
        } else {
            level.saturating_add(random.random_range(0..9)).to_string()
        }
    };
    match kind {
        "value 500" => format!("{kind} {level}"),
        "share 500" => format!("{kind} {}", level.saturating_mul(share_divisor)),
        _ => format!("{kind} {}", Vec::from_iter((0..pods).map(sample)).join(" ")),
    }
}

/// Random scaling rules: a `selectPolicy`, two policies as `VALUE/PERIOD`, a stabilization window
/// and a tolerance.
fn rules(random: &mut StdRng, selections: &[&str]) -> String {
    let policies = ["1/15", "4/600", "1%/60", "50%/1800", "100%/15", "900%/60"];
    let choices = [
        selections,
        &policies,
        &policies,
        &["0s", "0s", "60s", "300s"],
        &["~0", "~0.1", "~0.9", "~20"],
    ];
    choices.map(|choices| pick(random, choices)).join(",")
}

/// Random earlier recommendations or rescales, each as `REPLICAS@AGE_IN_SECONDS`. `REPLICAS` is at
/// least `least`. In a rescale it is the change in size, so a scale-down has a negative number.
fn history(random: &mut StdRng, least: i32) -> String {
    let event = |age| {
        random
            .random_bool(0.3)
            .then(|| format!("{}@{age}", random.random_range(least..9)))
    };
    Vec::from_iter([900, 290, 50, 5].into_iter().filter_map(event)).join(",")
}

/// A workload with random bounds and a random history, and usually with random scaling rules.
fn workload(random: &mut StdRng, spec_replicas: i32, status_replicas: i32) -> String {
    let min_replicas: i32 = pick(random, &[0, 0, 1, 2]);
    let recommendations = history(random, 0);
    let rescales = history(random, -8);
    let mut words = vec![
        format!("{spec_replicas} {min_replicas}-8 there={status_replicas}"),
        format!("recommended={recommendations} changed={rescales}"),
        // A condition (`asleep`) or an annotation shows that the autoscaler scaled it to zero.
        pick(random, &["asleep", "annotated"]).to_owned(),
        // `routed` means that a request can scale it up again.
        pick(random, &["routed", ""]).to_owned(),
    ];
    if random.random_bool(0.7) {
        let selections = ["Disabled", "Max", "Min"];
        // Disabling scale-up is the documented way to keep a workload at zero, so a workload at
        // zero does not get that policy here.
        let up_selections: &[&str] = if spec_replicas == 0 {
            &["Max", "Min"]
        } else {
            &selections
        };
        words.push(format!("up={}", rules(random, up_selections)));
        words.push(format!("down={}", rules(random, &selections)));
    }
    words.join(" ")
}

#[test]
fn with_demand_above_the_target_a_workload_never_shrinks_or_stays_at_zero() {
    for seed in 0..3000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let spec_replicas: i32 = pick(random, &[0, 1, 1, 2, 3, 8]);
        let status_replicas = pick(
            random,
            &[spec_replicas, spec_replicas, 0, 1, 2, spec_replicas + 2],
        );
        let workload = workload(random, spec_replicas, status_replicas);
        let pod_count = status_replicas + pick(random, &[0, 0, 1]);
        // The number of replicas among which the total of a `share` metric is divided.
        let share_divisor = i64::from(if status_replicas > 0 {
            status_replicas
        } else {
            spec_replicas.max(1)
        });
        let pods = String::from_iter((0..pod_count).map(|_| char::from(pick(random, POD_STATES))));
        // One metric is above its target. At zero replicas, that metric must not need pods.
        let kind = if spec_replicas == 0 {
            pick(random, &METRICS_WITHOUT_PODS)
        } else {
            pick(random, &METRICS)
        };
        let mut metrics = vec![metric(random, kind, &ABOVE, pods.len(), share_divisor)];
        // Up to two more metrics have any value, or cannot be read.
        for _ in 0..random.random_range(0..3) {
            let kind = pick(random, &METRICS);
            metrics.push(if random.random_bool(0.2) {
                format!("{kind} fails")
            } else {
                metric(random, kind, &ANY, pods.len(), share_divisor)
            });
        }
        metrics.shuffle(random);

        let metrics = metrics.join("; ");
        // If true, ContainerResource and External metrics replace Resource and Object metrics.
        let use_other_sources = random.random();
        let mut scenario = Scenario::parse(&workload, &pods, &metrics, use_other_sources);
        let (first_size, _) = scenario.evaluate(0);
        let (later_size, _) = scenario.evaluate(LATER_SECONDS);
        // A stabilization window may keep the workload at zero at first, but not later.
        assert!(
            first_size >= spec_replicas && later_size >= spec_replicas.max(1),
            "seed {seed} | {workload} | {pods} | {metrics} | [{first_size}, {later_size}]"
        );
    }
}
