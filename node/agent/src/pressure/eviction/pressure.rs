//! Compares the node's available resources with the eviction thresholds over time. It does no I/O,
//! and follows `synchronize` of `pkg/kubelet/eviction`.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_node_state::health::Pressures;
use tokio::time::Instant;

use crate::config::eviction::{EvictionPolicy, Signal};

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
        let hard =
            (policy.hard.iter()).map(|(signal, amount)| (*signal, false, *amount, Duration::ZERO));
        let soft =
            (policy.soft.iter()).map(|(signal, (amount, grace))| (*signal, true, *amount, *grace));
        let before = std::mem::take(&mut self.met_since);
        let mut due = Vec::new();
        for (signal, soft, amount, grace) in hard.chain(soft) {
            let since = before.get(&(signal, soft)).copied();
            // A threshold that was already met stays met until the minimum reclaim is available
            // too.
            let reclaim = since.and(policy.minimum_reclaim.get(&signal));
            let is_met = |level: &Level| {
                let reclaim = reclaim.map_or(0, |extra| extra.of(level.capacity));
                level.available < amount.of(level.capacity).saturating_add(reclaim)
            };
            let mut all = levels.iter();
            let Some((_, level)) =
                all.find(|(measured, level)| *measured == signal && is_met(level))
            else {
                continue;
            };
            let threshold = amount.of(level.capacity);
            let since = since.unwrap_or(now);
            self.met_since.insert((signal, soft), since);
            self.last_met.insert(signal, now);
            if now.duration_since(since) >= grace {
                due.push(Shortage {
                    signal,
                    soft,
                    threshold,
                    available: level.available,
                });
            }
        }
        due
    }

    /// The node's conditions as of the last `observe`, which was at `now`. A condition stays set
    /// for the `transition` period after its threshold was last met.
    pub fn pressures(&self, transition: Duration, now: Instant) -> Pressures {
        let any = |is_selected: fn(Signal) -> bool| {
            let mut all = self.last_met.iter();
            all.any(|(signal, at)| is_selected(*signal) && now.duration_since(*at) <= transition)
        };
        Pressures {
            memory: any(|signal| signal == Signal::Memory),
            disk: any(Signal::is_disk),
            pids: any(|signal| signal == Signal::Pids),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::eviction::Amount;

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
        for (signal, available, capacity, evicts) in [
            (Signal::Memory, (100 << 20) - 1, GIB, true),
            (Signal::Memory, 100 << 20, GIB, false),
            (Signal::NodeFs, 7 * GIB, 80 * GIB, true),
            (Signal::NodeFs, 9 * GIB, 80 * GIB, false),
            (Signal::NodeFs, 11 * GIB, 1000 * GIB, false),
            (Signal::ImageFs, 8 * GIB, 60 * GIB, true),
            (Signal::NodeFsInodes, 49, 1000, true),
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
        let policy = EvictionPolicy {
            hard: [(Signal::Memory, Amount::Percent(10.0, i64::MAX))].into(),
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
        let (hard, soft) = (Some(false), Some(true));
        // Each step has the time in seconds, the available amount, the kind of threshold that calls
        // for an eviction, and whether DiskPressure is set.
        for (at, available, expected, condition) in [
            (0, 52, None, false),
            (10, 40, None, true),
            (20, 60, None, true),
            (30, 40, None, true),
            (50, 9, hard, true),
            (55, 14, hard, true),
            (60, 52, soft, true),
            (70, 55, None, true),
            (161, 52, None, false),
        ] {
            let now = start + seconds(at);
            let due = history.observe(&policy, &levels(Signal::NodeFs, available, 100), now);
            let pressures = history.pressures(policy.transition, now);
            assert_eq!(
                (due.first().map(|shortage| shortage.soft), pressures.disk),
                (expected, condition),
                "at {at}"
            );
        }
    }
}
