//! Computes when the leader scrapes each node. One scrape of a node's endpoints is a *round*.

use std::time::Duration;

/// The time between two rounds of one node.
pub const PERIOD: Duration = Duration::from_secs(15);
/// The minimum time between two rounds, since a rate over a shorter time would be noise.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The time between a node's first and second rounds. It is short, because a new leader has no
/// rates until the second round, and nothing is autoscaled without them.
pub(crate) const SECOND_ROUND_DELAY: Duration = Duration::from_secs(3);

/// The rounds of all nodes start within a window, the *spread*, which grows by this much for each
/// node, up to [`MAX_SPREAD`]. The spread is short, so that a Deployment's pods on all nodes get
/// new values at about the same time. Both constants are taken from metrics-server.
const SPREAD_PER_NODE: Duration = Duration::from_millis(8);
const MAX_SPREAD: Duration = Duration::from_secs(4);

/// Returns a node's offset within the period. It is a stable hash of the name, distributed evenly
/// over a spread that grows with the number of `nodes`.
pub(crate) fn phase(name: &str, nodes: usize) -> Duration {
    // FNV-1a with an extra mixing step, since node names often differ only in their last
    // characters.
    let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    // The shift leaves 24 bits, which are scaled to a fraction of the spread below.
    let mixed = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    let spread = SPREAD_PER_NODE.saturating_mul(u32::try_from(nodes).unwrap_or(u32::MAX));
    spread
        .min(MAX_SPREAD)
        .mul_f64(mixed as f64 / f64::from(1 << 24))
}

/// Returns when a node's next round begins. `rounds` is the number of rounds so far, and `last` is
/// when the latest began. All times are relative to when this leader began to scrape.
///
/// From the third round on, a round begins at the node's `phase` plus a multiple of [`PERIOD`].
/// With a phase of 1.5 s, the rounds begin at 0.75 s, 3.75 s, 16.5 s, 31.5 s and so on.
pub(crate) fn next(phase: Duration, rounds: u32, last: Duration, now: Duration) -> Duration {
    match rounds {
        0 => now + phase / 2,
        // A rate needs two samples, so the second round follows soon.
        1 => (last + SECOND_ROUND_DELAY).max(now),
        _ => {
            // Take the first such time that is neither past nor too close to the last round.
            let soonest = (last + MIN_INTERVAL).max(now).saturating_sub(phase);
            let periods = soonest.as_nanos().div_ceil(PERIOD.as_nanos());
            phase + PERIOD * u32::try_from(periods).unwrap_or(u32::MAX)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_keep_their_phase() {
        let seconds = Duration::from_secs_f64;
        let phase = 1.5;
        for (rounds, last, now, expected) in [
            // The first round begins half a phase from now.
            (0, 0.0, 0.0, 0.75),
            (0, 0.0, 100.0, 100.75),
            // The second round follows after `SECOND_ROUND_DELAY`.
            (1, 1.5, 1.6, 4.5),
            // Later rounds begin at the phase plus a multiple of `PERIOD`.
            (2, 6.5, 6.6, 16.5),
            (3, 16.5, 16.6, 31.5),
            // The node was added late. The round at 16.5 would be too close to its second round, so
            // it is skipped.
            (2, 13.0, 13.1, 31.5),
            // After a delay, missed rounds are skipped.
            (4, 31.5, 60.0, 61.5),
        ] {
            let got = next(seconds(phase), rounds, seconds(last), seconds(now));
            assert_eq!(got, seconds(expected), "{phase} {rounds} {last} {now}");
        }
    }

    #[test]
    fn a_new_leader_has_two_samples_of_every_node_within_five_seconds() {
        let first = next(MAX_SPREAD, 0, Duration::ZERO, Duration::ZERO);
        assert!(next(MAX_SPREAD, 1, first, first) <= Duration::from_secs(5));
    }

    #[test]
    fn nodes_are_scraped_close_together_but_not_at_once() {
        let mut rounds_per_second = [0; 4];
        for node in 0..1500 {
            rounds_per_second[phase(&format!("node-{node}"), 1500).as_secs() as usize] += 1;
        }
        assert!(
            rounds_per_second
                .iter()
                .all(|count| (300..450).contains(count)),
            "{rounds_per_second:?}"
        );
        assert!(phase("node-1", 2) < Duration::from_millis(16));
    }
}
