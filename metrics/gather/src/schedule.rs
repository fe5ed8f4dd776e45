//! When a node is asked. Pure.

use std::time::Duration;

/// Between two rounds of one node.
pub const PERIOD: Duration = Duration::from_secs(15);
/// Two rounds are at least so far apart: a rate over less would be noise.
const APART: Duration = Duration::from_secs(5);
/// But a new leader has no rates until its second round, and nothing is scaled meanwhile.
pub(crate) const SECOND_ROUND: Duration = Duration::from_secs(3);

/// All nodes are asked close together, so that pods of one Deployment show up together wherever they run; upstream's figures.
const EACH: Duration = Duration::from_millis(8);
const SPREAD: Duration = Duration::from_secs(4);

/// A node's moment within the period, from its name: the same every time, and evenly spread over the time that `nodes` take.
pub(crate) fn phase(name: &str, nodes: usize) -> Duration {
    // FNV-1a, and a mixing step, since names differ in their last letters only.
    let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    let mixed = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    let spread = EACH.saturating_mul(u32::try_from(nodes).unwrap_or(u32::MAX));
    spread
        .min(SPREAD)
        .mul_f64(mixed as f64 / f64::from(1 << 24))
}

/// When a node's next round begins, after `rounds` of which the last began at `last`. Times count from when gathering began.
pub(crate) fn next(phase: Duration, rounds: u32, last: Duration, now: Duration) -> Duration {
    match rounds {
        0 => now + phase / 2,
        // Only two samples make a rate: the second follows soon.
        1 => (last + SECOND_ROUND).max(now),
        _ => {
            let soonest = (last + APART).max(now).saturating_sub(phase);
            let periods = soonest.as_nanos().div_ceil(PERIOD.as_nanos());
            phase + PERIOD * u32::try_from(periods).unwrap_or(u32::MAX)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_keep_to_their_moment() {
        let seconds = Duration::from_secs_f64;
        for (phase, rounds, last, now, then) in [
            (1.5, 0, 0.0, 0.0, 0.75),
            (1.5, 0, 0.0, 100.0, 100.75),
            (1.5, 1, 1.5, 1.6, 4.5),
            (1.5, 2, 6.5, 6.6, 16.5),
            // Began late, and too near to the second: the next moment.
            (1.5, 2, 13.0, 13.1, 31.5),
            (1.5, 3, 16.5, 16.6, 31.5),
            // Held up: rounds are left out, not made up for.
            (1.5, 4, 31.5, 60.0, 61.5),
        ] {
            let got = next(seconds(phase), rounds, seconds(last), seconds(now));
            assert_eq!(got, seconds(then), "{phase} {rounds} {last} {now}");
        }
    }

    #[test]
    fn a_new_leader_has_two_samples_of_every_node_within_five_seconds() {
        let first = next(SPREAD, 0, Duration::ZERO, Duration::ZERO);
        assert!(next(SPREAD, 1, first, first) <= Duration::from_secs(5));
    }

    #[test]
    fn nodes_are_asked_close_together_and_not_at_once() {
        let mut slots = [0; 4];
        for node in 0..1500 {
            slots[phase(&format!("node-{node}"), 1500).as_secs() as usize] += 1;
        }
        assert!(
            slots.iter().all(|count| (300..450).contains(count)),
            "{slots:?}"
        );
        assert!(phase("node-1", 2) < Duration::from_millis(16));
    }
}
