//! The types and settings with which openraft is used.
//!
//! A log entry carries a batch of proposals, so that many writers share one entry and one flush.
//! Whether a proposal succeeds is decided when the entry is applied, in the same way on every
//! replica.

pub(crate) mod detector;
pub(crate) mod link;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod rollback;
#[cfg(test)]
mod suite;
pub mod transport;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Key, Revision};
use openraft::alias::{LogIdOf, StoredMembershipOf};
use openraft::{Config, SnapshotPolicy};
use serde::{Deserialize, Serialize};

use crate::objects::txn::{Committed, Epoch, Txn};
use crate::replication::level::Raise;
use crate::store::config::StoreConfig;

openraft::declare_raft_types!(
    /// The types of the one Raft group.
    pub TypeConfig:
        D = Command,
        R = Outcomes,
        NodeId = u64,
        Node = openraft::BasicNode,
);

/// Identifies a log entry by its leader and its index.
pub type LogId = LogIdOf<TypeConfig>;
pub(crate) type Membership = StoredMembershipOf<TypeConfig>;
pub(crate) type LogEntry = openraft::alias::EntryOf<TypeConfig>;
/// The term and the leader or candidate that a replica has voted for.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;

/// A channel that publishes this replica's vote, role and membership.
pub(crate) type ServerMetricsReceiver =
    tokio::sync::watch::Receiver<openraft::metrics::RaftServerMetrics<TypeConfig>>;

/// No server has this ID.
pub(crate) const NOBODY: u64 = 0;

/// One transaction in a log entry.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// If set, the transaction is refused unless its log entry was written in this epoch (one
    /// leader's term).
    pub epoch: Option<Epoch>,
    pub txn: Txn,
}

/// Proposals that share a log entry. They are applied in order, and each succeeds or fails by
/// itself.
#[derive(Clone)]
pub struct Batch(pub Arc<Vec<Proposal>>);

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} proposals", self.0.len())
    }
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The payload of a log entry that changes the state.
#[derive(Clone, Debug)]
pub enum Command {
    Batch(Batch),
    /// Raises the cluster's feature level, the version of the log entry formats that all members
    /// support.
    Raise(Raise),
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Command::Batch(batch) => batch.fmt(f),
            Command::Raise(raise) => write!(f, "raise to level {}", raise.to),
        }
    }
}

/// Why a proposal changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The key was at this revision, and the transaction expected another.
    Conflict(Key, Revision),
    /// The proposal's epoch had ended, so the leader that made it has been deposed.
    Deposed,
}

/// The result of each proposal of a log entry, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes(pub Vec<Result<Committed, Refusal>>);

pub(crate) fn raft_config(config: &StoreConfig) -> Result<Config, openraft::ConfigError> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    // A follower waits `election_max` for a silent leader, and then at least `election_min` before
    // it campaigns.
    let earliest_campaign = config.timing.election_min + config.timing.election_max;
    Config {
        cluster_name: "caravel".into(),
        heartbeat_interval: millis(config.timing.heartbeat),
        // openraft cannot change its election timeouts at run time, so they are long enough for the
        // slowest supported link. The store's own failure detector (`detector`) adapts to each
        // link, and normally starts an election before openraft does (ADR 72).
        election_timeout_min: millis(earliest_campaign),
        election_timeout_max: millis(config.timing.deadline()),
        install_snapshot_timeout: millis(config.timing.snapshot),
        // `replication::retention` trims the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // Otherwise a restarted leader would campaign without a pre-vote, and could depose its
        // successor.
        enable_leader_restore: Some(false),
        // If a follower's disk was rolled back, the leader resends the lost entries. Until the
        // follower has them again, `RollbackGuard` restricts how it votes.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
    .validate()
}
