//! Compares the node's available resources with the eviction thresholds over time. It does no I/O,
//! and follows `synchronize` of `pkg/kubelet/eviction`.
//!
//! This example has a soft disk threshold of 50 with a grace period of 30 s, a minimum reclaim of
//! 5, and a transition period of 100 s:
//!
//! ```text
//! time    available
//! 0 s     40          The threshold is met, so DiskPressure is set.
//! 30 s    40          The grace period has passed, so a pod must be evicted.
//! 40 s    52          The threshold stays met, because less than 50 + 5 is available.
//! 50 s    55          The threshold is no longer met, but DiskPressure stays set.
//! 141 s   55          DiskPressure is cleared, over 100 s after the threshold was last met.
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_node_state::health::Pressures;
use tokio::time::Instant;

use crate::config::eviction::{Amount, EvictionPolicy, Signal};

/// One measurement of a signal's resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Level {
    pub available: i64,
    pub capacity: i64,
}

/// The measurements of all signals. A signal that cannot be read is absent, and causes no pressure.
/// Memory can be measured twice, for the machine and for the cgroup of all pods. A threshold is met
/// if either level meets it.
pub(super) type Levels = Vec<(Signal, Level)>;

/// A threshold that has been met for its whole grace period, so that a pod must be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shortage {
    pub signal: Signal,
    pub soft: bool,
    pub threshold: i64,
    pub available: i64,
}

/// A hard or soft threshold of the policy.
struct Threshold {
    signal: Signal,
    is_soft: bool,
    amount: Amount,
    grace_period: Duration,
}

impl Threshold {
    /// The policy's thresholds, with the hard ones first.
    fn all(policy: &EvictionPolicy) -> impl Iterator<Item = Threshold> {
        let hard = policy.hard.iter().map(|(&signal, &amount)| Threshold {
            signal,
            is_soft: false,
            amount,
            grace_period: Duration::ZERO,
        });
        let soft = policy
            .soft
            .iter()
            .map(|(&signal, &(amount, grace_period))| Threshold {
                signal,
                is_soft: true,
                amount,
                grace_period,
            });
        hard.chain(soft)
    }

    /// Finds a level of this threshold's signal that has less available than the threshold plus
    /// `reclaim`. An amount may be a percentage of the level's capacity.
    fn level_below(&self, reclaim: Amount, levels: &Levels) -> Option<Level> {
        for &(signal, level) in levels {
            if signal != self.signal {
                continue;
            }
            let required = self
                .amount
                .of(level.capacity)
                .saturating_add(reclaim.of(level.capacity));
            if level.available < required {
                return Some(level);
            }
        }
        None
    }
}

#[derive(Default)]
pub(super) struct History {
    /// Since when each threshold has been met continuously. The key is the signal, and whether the
    /// threshold is soft.
    met_since: BTreeMap<(Signal, bool), Instant>,
    /// When any threshold of each signal was last met.
    last_met: BTreeMap<Signal, Instant>,
}

impl History {
    /// Records the levels, and returns the shortages that call for an eviction, most urgent first.
    pub fn observe(
        &mut self,
        policy: &EvictionPolicy,
        levels: &Levels,
        now: Instant,
    ) -> Vec<Shortage> {
        // Only the thresholds that are still met are put back into `met_since`.
        let previously_met = std::mem::take(&mut self.met_since);
        let mut shortages = Vec::new();
        for threshold in Threshold::all(policy) {
            let key = (threshold.signal, threshold.is_soft);
            // A threshold that was already met stays met until the minimum reclaim is available
            // too.
            let reclaim = match policy.minimum_reclaim.get(&threshold.signal) {
                Some(minimum) if previously_met.contains_key(&key) => *minimum,
                _ => Amount::Absolute(0),
            };
            let Some(level) = threshold.level_below(reclaim, levels) else {
                continue;
            };
            let since = previously_met.get(&key).copied().unwrap_or(now);
            self.met_since.insert(key, since);
            self.last_met.insert(threshold.signal, now);
            if now.duration_since(since) >= threshold.grace_period {
                shortages.push(Shortage {
                    signal: threshold.signal,
                    soft: threshold.is_soft,
                    threshold: threshold.amount.of(level.capacity),
                    available: level.available,
                });
            }
        }
        shortages
    }

    /// The node's conditions as of the last `observe`, which was at `now`. A condition stays set
    /// for the `transition` period after its threshold was last met.
    pub fn pressures(&self, transition: Duration, now: Instant) -> Pressures {
        let was_recently_met = |is_selected: fn(Signal) -> bool| {
            let mut all = self.last_met.iter();
            all.any(|(signal, at)| is_selected(*signal) && now.duration_since(*at) <= transition)
        };
        Pressures {
            memory: was_recently_met(|signal| signal == Signal::Memory),
            disk: was_recently_met(Signal::is_disk),
            pids: was_recently_met(|signal| signal == Signal::Pids),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(signal: Signal, available: i64, capacity: i64) -> Levels {
        Levels::from([(
            signal,
            Level {
                available,
                capacity,
            },
        )])
    }

    #[test]
    fn default_thresholds() {
        const GIB: i64 = 1 << 30;
        // The defaults are 100 MiB of memory, 10% of `NodeFs`, 15% of `ImageFs`, and 5% of inodes
        // and of PIDs.
        for (signal, available, capacity, evicts) in [
            (Signal::Memory, (100 << 20) - 1, GIB, true),
            (Signal::Memory, 100 << 20, GIB, false),
            (Signal::NodeFs, 7 * GIB, 80 * GIB, true),
            (Signal::NodeFs, 9 * GIB, 80 * GIB, false),
            // The default threshold of 10% is capped at 10 GiB.
            (Signal::NodeFs, 11 * GIB, 1000 * GIB, false),
            (Signal::ImageFs, 8 * GIB, 60 * GIB, true),
            (Signal::NodeFsInodes, 49, 1000, true),
            // Some file systems report no inodes at all.
            (Signal::ImageFsInodes, 0, 0, false),
            (Signal::Pids, 49, 1000, true),
            (Signal::Pids, 50, 1000, false),
        ] {
            let levels = levels(signal, available, capacity);
            let due =
                History::default().observe(&EvictionPolicy::default(), &levels, Instant::now());
            assert_eq!(!due.is_empty(), evicts, "{levels:?}");
        }
    }

    #[test]
    fn a_percentage_applies_to_the_machine_and_to_the_pods() {
        const NO_CAP: i64 = i64::MAX;
        let policy = EvictionPolicy {
            hard: [(Signal::Memory, Amount::Percent(10.0, NO_CAP))].into(),
            ..EvictionPolicy::default()
        };
        // The machine has a capacity of 1000, and the cgroup of all pods has 500. Each case has the
        // available amounts of these two, and the threshold that is met.
        for (machine, pods, expected) in [(90, 60, Some(100)), (200, 40, Some(50)), (200, 60, None)]
        {
            let mut both = levels(Signal::Memory, machine, 1000);
            both.extend(levels(Signal::Memory, pods, 500));
            let due = History::default().observe(&policy, &both, Instant::now());
            assert_eq!(due.first().map(|shortage| shortage.threshold), expected);
        }
    }

    #[test]
    fn a_soft_threshold_has_a_grace_period_and_the_condition_a_transition_period() {
        let seconds = Duration::from_secs;
        let policy = EvictionPolicy {
            hard: [(Signal::NodeFs, Amount::Absolute(10))].into(),
            soft: [(Signal::NodeFs, (Amount::Absolute(50), seconds(30)))].into(),
            minimum_reclaim: [(Signal::NodeFs, Amount::Absolute(5))].into(),
            transition: seconds(100),
            ..EvictionPolicy::default()
        };
        let (mut history, start) = (History::default(), Instant::now());
        let kind = |shortage: &Shortage| if shortage.soft { "soft" } else { "hard" };
        // Each step has the time in seconds, the available amount, the kind of threshold that calls
        // for an eviction, and whether DiskPressure is set.
        for (at, available, expected, condition) in [
            (0, 52, None, false),
            (10, 40, None, true),
            // The soft threshold is no longer met, so its grace period starts again at 30.
            (20, 60, None, true),
            (30, 40, None, true),
            (50, 9, Some("hard"), true),
            // 14 is above the hard threshold of 10, but the minimum reclaim of 5 is missing.
            (55, 14, Some("hard"), true),
            (60, 52, Some("soft"), true),
            (70, 55, None, true),
            // A threshold was last met at 60, which is now more than 100 s ago.
            (161, 52, None, false),
        ] {
            let now = start + seconds(at);
            let due = history.observe(&policy, &levels(Signal::NodeFs, available, 100), now);
            let pressures = history.pressures(policy.transition, now);
            assert_eq!(
                (due.first().map(kind), pressures.disk),
                (expected, condition),
                "at {at}"
            );
        }
    }
}
