//! A property: with one metric above its target, a workload never shrinks and never stays at zero, whatever else is the case.
//!
//! A failure is printed in the notation of `decisions.txt`.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::table_tests::Scenario;

/// Each has the target 500m. Only the first two have a value without pods.
const METRICS: [&str; 7] = [
    "value 500",
    "share 500",
    "pods 500",
    "cpu 500",
    "cpu 50%",
    "memory 500",
    "memory 50%",
];
const ABOVE: [i64; 6] = [501, 520, 560, 900, 5000, i64::MAX];
const ANY: [i64; 7] = [-9, 0, 0, 0, 100, 480, 700];
/// Longer than every stabilization window below.
const LATER_SECONDS: u64 = 301;

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    *choices.choose(random).unwrap()
}

fn metric(random: &mut StdRng, kind: &str, levels: &[i64], pods: usize, sharers: i64) -> String {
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
        "share 500" => format!("{kind} {}", level.saturating_mul(sharers)),
        _ => format!("{kind} {}", Vec::from_iter((0..pods).map(sample)).join(" ")),
    }
}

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

fn history(random: &mut StdRng, least: i32) -> String {
    let event = |age| {
        random
            .random_bool(0.3)
            .then(|| format!("{}@{age}", random.random_range(least..9)))
    };
    Vec::from_iter([900, 290, 50, 5].into_iter().filter_map(event)).join(",")
}

#[test]
fn with_demand_above_the_target_a_workload_never_shrinks_or_stays_at_zero() {
    for seed in 0..3000 {
        let random = &mut StdRng::seed_from_u64(seed);
        let asked: i32 = pick(random, &[0, 1, 1, 2, 3, 8]);
        let there = pick(random, &[asked, asked, 0, 1, 2, asked + 2]);
        let mut target = vec![
            format!("{asked} {}-8 there={there}", pick(random, &[0, 0, 1, 2])),
            format!(
                "recommended={} changed={}",
                history(random, 0),
                history(random, -8)
            ),
            pick(random, &["asleep", "annotated"]).to_owned(),
            pick(random, &["routed", ""]).to_owned(),
        ];
        if random.random_bool(0.7) {
            // `Disabled` is the documented way to keep a workload at zero.
            let selections = ["Disabled", "Max", "Min"];
            target.push(format!(
                "up={}",
                rules(random, &selections[usize::from(asked == 0)..])
            ));
            target.push(format!("down={}", rules(random, &selections)));
        }
        let count = there + pick(random, &[0, 0, 1]);
        let sharers = i64::from(if there > 0 { there } else { asked.max(1) });
        let pods = String::from_iter((0..count).map(|_| char::from(pick(random, b"RRRRUYyPFT"))));
        let kind = pick(random, if asked == 0 { &METRICS[..2] } else { &METRICS });
        let mut metrics = vec![metric(random, kind, &ABOVE, pods.len(), sharers)];
        for _ in 0..random.random_range(0..3) {
            let kind = pick(random, &METRICS);
            metrics.push(if random.random_bool(0.2) {
                format!("{kind} fails")
            } else {
                metric(random, kind, &ANY, pods.len(), sharers)
            });
        }
        metrics.shuffle(random);

        let (target, metrics) = (target.join(" "), metrics.join("; "));
        let mut scenario = Scenario::parse(&target, &pods, &metrics, random.random());
        let sizes = [0, LATER_SECONDS].map(|seconds| scenario.evaluate(seconds).0);
        assert!(
            sizes[0] >= asked && sizes[1] >= asked.max(1),
            "seed {seed} | {target} | {pods} | {metrics} | {sizes:?}"
        );
    }
}
