//! The kinds of faults that a chaos test injects, the hosts that each applies to, and how long each
//! lasts by default. Times are in seconds.

use caravel_lab::{Host, Record, Role};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The shortest default duration of a fault. After 12 s without a quorum, nodes stop the pods that
/// use fencing. This duration is longer, so that a test shows that effect.
const MIN_DEFAULT_SECONDS: f64 = 15.0;
/// The longest wait for the cluster's [`Reaction`]. By default, a node without heartbeats is
/// NotReady after 50 s.
pub(crate) const MAX_REACTION_WAIT_SECONDS: f64 = 70.0;
/// The time for which a fault outlasts the cluster's reaction, so that the test's checks see the
/// effect of the reaction.
const AFTER_REACTION_SECONDS: f64 = 3.0;
/// The default duration of a memory or disk shortage. A node under pressure evicts one pod every 10
/// s, so this leaves time for several evictions.
const SHORTAGE_SECONDS: f64 = 35.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    /// The host loses power, and answers no packet.
    PowerOff,
    /// The host keeps running without a network.
    Isolate,
    /// The daemon is killed, and its containers keep running.
    Kill,
    /// The daemon is frozen.
    Pause,
    /// The host's packets are delayed by --round-trip.
    SlowLink,
    /// --loss of the host's packets are dropped.
    LossyLink,
    /// The node is cordoned, and its pods are evicted as far as their disruption budgets allow.
    Drain,
    /// The host has 32 MiB of free memory.
    Memory,
    /// The host's disk is full. This needs `lab up --disk-size`.
    Disk,
}

/// Whether the cluster has reacted to a fault, by marking the node NotReady or by finishing its
/// drain. By default, a fault lasts until the cluster has reacted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Reaction {
    NotExpected,
    Awaited,
    /// The cluster reacted this many seconds after the fault began.
    SeenAfter(f64),
}

impl Fault {
    /// Whether the fault can be injected on `host`. `record` describes the test cluster.
    pub(crate) fn applies_to(self, record: &Record, host: &Host) -> bool {
        match self {
            Self::PowerOff | Self::Isolate => true,
            Self::Drain => record.runs_node(host),
            _ => host.role != Role::Router,
        }
    }

    /// Whether the host answers no packet, so that a load balancer would avoid it.
    pub(crate) fn silences_host(self) -> bool {
        matches!(self, Self::PowerOff | Self::Isolate)
    }

    pub(crate) fn is_shortage(self) -> bool {
        matches!(self, Self::Memory | Self::Disk)
    }

    /// Whether the fault keeps a node from renewing its Lease.
    pub(crate) fn silences_daemon(self) -> bool {
        self.silences_host() || matches!(self, Self::Kill | Self::Pause)
    }

    /// The seconds for which the fault lasts, unless the user chooses a duration. It outlasts the
    /// cluster's reaction, because a shorter fault would hide effects that a real outage has.
    pub(crate) fn default_duration(self, reaction: Reaction) -> f64 {
        match reaction {
            Reaction::NotExpected if self.is_shortage() => SHORTAGE_SECONDS,
            Reaction::NotExpected => MIN_DEFAULT_SECONDS,
            Reaction::Awaited => MAX_REACTION_WAIT_SECONDS,
            Reaction::SeenAfter(seconds) => {
                (seconds + AFTER_REACTION_SECONDS).max(MIN_DEFAULT_SECONDS)
            }
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().ok_or(fmt::Error)?;
        formatter.pad(value.get_name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_outlasts_the_reaction_of_the_cluster() {
        for (fault, reaction, expected) in [
            (Fault::Kill, Reaction::Awaited, 70.0),
            (Fault::Kill, Reaction::SeenAfter(48.0), 51.0),
            (Fault::Drain, Reaction::SeenAfter(1.0), 15.0),
            (Fault::PowerOff, Reaction::NotExpected, 15.0),
            (Fault::Disk, Reaction::NotExpected, 35.0),
        ] {
            assert_eq!(fault.default_duration(reaction), expected, "{fault}");
        }
    }

    #[test]
    fn flags_and_reports_use_the_same_names() {
        for fault in Fault::value_variants() {
            assert_eq!(serde_json::json!(fault), fault.to_string());
        }
    }
}
