//! Simulates an autoscaler under noisy CPU load, in ticks of half a second.
//!
//! The autoscaler evaluates after each periodic scrape. It also evaluates when the `Detector`,
//! which runs on each node, reports a sharp rise of the load between two scrapes.

use std::collections::VecDeque;

use caravel_scrape::rise::{Detector, MEASURED_TICKS, TICK};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::tests::{samples, seen};
use super::*;
use crate::autoscaling::memory::LONGEST_WINDOW;

/// The number of ticks between two scrapes.
const SCRAPE_TICKS: u32 = 30;
/// The tick at which the load steps up: after half an hour, between two scrapes.
const STEP_TICK: u32 = 3607;
const END_TICK: u32 = 7200;
/// The smallest rise of a pod's load that the detector reports, in cores.
const MIN_RISE: f64 = 0.02;

/// Returns the load in cores at each tick: 1.8 before [`STEP_TICK`] and 4.8 after, with 50% noise.
fn noisy_step(seed: u64) -> impl FnMut(u32) -> f64 {
    let mut random = StdRng::seed_from_u64(seed);
    move |tick| (if tick < STEP_TICK { 1.8 } else { 4.8 }) * random.random_range(0.5..1.5)
}

/// Returns each rescale as its tick and the new replica count. The autoscaler aims at half a core
/// for each pod.
fn simulate(mut load_at: impl FnMut(u32) -> f64, behavior: &Value) -> Vec<(u32, i32)> {
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}});
    let spec = json!({"maxReplicas": 50, "metrics": [cpu], "behavior": behavior});
    let (mut replicas, mut memory, mut changes) = (4, Memory::default(), Vec::new());
    // The load of one pod starts at 1.8 / 4 = 0.45 cores.
    let mut detector = Detector::starting_at(0.45);
    let mut measurement_end = None;
    // The load at each of the latest ticks, newest first.
    let mut recent = VecDeque::new();
    for tick in 1..END_TICK {
        let load = load_at(tick);
        recent.push_front(load);
        recent.truncate(SCRAPE_TICKS as usize);
        // After the detector notices a rise, the node measures the load for `MEASURED_TICKS` before
        // it reports the rise.
        if detector
            .observe(load / f64::from(replicas), MIN_RISE)
            .is_some()
        {
            measurement_end = Some(tick + MEASURED_TICKS);
        }
        // Evaluate after a reported rise or a scrape, with the average load of `window` ticks.
        let window = match measurement_end.take_if(|end| *end == tick) {
            Some(_) => MEASURED_TICKS,
            None if tick % SCRAPE_TICKS == 0 => SCRAPE_TICKS,
            None => continue,
        };
        let total: f64 = recent.iter().take(window as usize).sum();
        let millicores_per_pod = (1000.0 * total / f64::from(window) / f64::from(replicas)) as i64;
        let observed = seen(
            spec.clone(),
            replicas,
            vec![samples(&vec![millicores_per_pod; replicas as usize])],
        );
        // Start the clock after the longest possible stabilization window.
        let at = LONGEST_WINDOW + TICK * tick;
        let decision = decide(
            &observed,
            &mut memory,
            &Tuning::default(),
            at,
            crate::testing::now(),
        );
        if let Some(Rescale { from, to, .. }) = decision.rescale {
            // `memory` is the state that the autoscaler keeps between evaluations.
            memory.record_rescale(at, to - from);
            replicas = to;
            changes.push((tick, to));
        }
    }
    changes
}

#[test]
fn noise_causes_no_flapping_and_a_load_step_causes_a_rescale_within_seconds() {
    for seed in 0..8 {
        let changes = simulate(noisy_step(seed), &Value::Null);
        let context = format!("seed {seed}: {changes:?}");
        // The first rescale comes within three seconds, long before the next scrape.
        let &(first_tick, _) = changes.iter().find(|(tick, _)| *tick >= STEP_TICK).unwrap();
        assert!(first_tick <= STEP_TICK + 6, "{context}");
        assert!(changes.len() <= 8, "{context}");
        // At half a core for each pod, 4.8 cores need ten pods.
        let &(_, final_replicas) = changes.last().unwrap();
        assert!((10..=13).contains(&final_replicas), "{context}");
        // Each scale-down comes at least one stabilization window after the previous rescale.
        for pair in changes.windows(2) {
            let (previous_tick, from) = pair[0];
            let (tick, to) = pair[1];
            if to < from {
                let waited = TICK * (tick - previous_tick);
                assert!(waited >= Tuning::default().downscale_window, "{context}");
            }
        }
    }
}

#[test]
fn periodic_bursts_do_not_keep_a_workload_scaled_out() {
    // A burst of two seconds occurs every 22 seconds.
    let changes = simulate(|tick| if tick % 44 < 4 { 2.0 } else { 0.05 }, &Value::Null);
    let (tick, replicas) = *changes.last().unwrap();
    // The autoscaler's `minReplicas` is two.
    assert!(replicas == 2 && tick < STEP_TICK, "{changes:?}");
}

#[test]
fn a_scale_up_policy_also_limits_scaling_on_a_reported_rise() {
    let policy = json!({"type": "Pods", "value": 1, "periodSeconds": 60});
    let changes = simulate(noisy_step(1), &json!({"scaleUp": {"policies": [policy]}}));
    // The pairs of consecutive rescales that come after the load step.
    let growth = Vec::from_iter(changes.windows(2).filter(|pair| pair[0].0 >= STEP_TICK));
    assert!(growth.len() >= 4, "{changes:?}");
    // Each rescale adds at most one pod, at least 60 seconds (120 ticks) after the previous one.
    for pair in growth {
        let (previous_tick, from) = pair[0];
        let (tick, to) = pair[1];
        assert!(to - from <= 1 && tick - previous_tick >= 120, "{changes:?}");
    }
}
