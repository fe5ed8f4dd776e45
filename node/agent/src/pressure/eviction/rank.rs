//! Selects the pod to evict. This module does no I/O.
//!
//! As in upstream, pods that use more than they requested are evicted first, then those of lower
//! priority, then those that exceed their request by the most. Inodes and PIDs have no requests, so
//! for them only priority and usage count.

use std::cmp::Reverse;

use caravel_node_state::pods::is_static;
use caravel_pod::spec::CRITICAL;

use crate::config::eviction::Signal;

pub(super) struct Candidate {
    pub uid: String,
    pub priority: i32,
    pub used: i64,
    pub requested: i64,
}

/// The least that a pod must use to be evicted for this signal and threshold. A disk may be full of
/// data that no eviction frees, such as that of volumes. Every pod would then be evicted in turn for
/// its few bytes of logs.
pub(super) fn least_usage(signal: Signal, threshold: i64) -> i64 {
    let cap = match signal {
        Signal::NodeFs | Signal::ImageFs => 100 << 20,
        Signal::NodeFsInodes | Signal::ImageFsInodes => 10_000,
        Signal::Memory | Signal::Pids => 0,
    };
    (threshold / 10).min(cap)
}

/// Returns the pod to evict. Critical pods, static pods, and pods that would free nothing are never selected.
pub(super) fn first(all: Vec<Candidate>) -> Option<Candidate> {
    let evictable = all.into_iter().filter(|candidate| {
        candidate.priority < CRITICAL && !is_static(&candidate.uid) && candidate.used > 0
    });
    evictable.min_by_key(|candidate| {
        (
            candidate.used <= candidate.requested,
            candidate.priority,
            Reverse(candidate.used - candidate.requested),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_order() {
        let static_uid = "0123456789abcdef0123456789abcdef";
        // A pod is `(UID, priority, used, requested)`. The expected value is the pod that is
        // evicted.
        for (pods, expected) in [
            (
                vec![("within", 0, 90, 100), ("above", 5, 2, 1)],
                Some("above"),
            ),
            (vec![("high", 5, 900, 0), ("low", 0, 1, 0)], Some("low")),
            (
                vec![("little", 0, 110, 100), ("much", 0, 50, 0)],
                Some("much"),
            ),
            (
                vec![
                    ("critical", CRITICAL, 9, 0),
                    (static_uid, 0, 9, 0),
                    ("idle", 0, 0, 0),
                ],
                None,
            ),
        ] {
            let candidate = |(uid, priority, used, requested): (&str, i32, i64, i64)| Candidate {
                uid: uid.to_owned(),
                priority,
                used,
                requested,
            };
            let chosen = first(pods.into_iter().map(candidate).collect());
            assert_eq!(chosen.map(|candidate| candidate.uid).as_deref(), expected);
        }
    }

    #[test]
    fn a_pod_that_would_free_little_of_a_disk_is_spared() {
        for (signal, threshold, expected) in [
            (Signal::NodeFs, 50 << 20, 5 << 20),
            (Signal::ImageFs, 10 << 30, 100 << 20),
            (Signal::NodeFsInodes, 1000, 100),
            (Signal::Memory, 100 << 20, 0),
        ] {
            assert_eq!(least_usage(signal, threshold), expected, "{signal:?}");
        }
    }
}
