//! What consensus is about: the types and settings that openraft is used with.
//!
//! A log entry carries a batch of proposals, so that many writers share one entry and one flush. Whether a proposal
//! happened is decided at apply, on every replica alike.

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

use crate::config::StoreConfig;
use crate::replication::level::Raise;
use crate::txn::{Committed, Epoch, Txn};

openraft::declare_raft_types!(
    /// The types of the one Raft group.
    pub TypeConfig:
        D = Command,
        R = Outcomes,
        NodeId = u64,
        Node = openraft::BasicNode,
);

/// A place in the log.
pub type LogId = LogIdOf<TypeConfig>;
pub(crate) type Membership = StoredMembershipOf<TypeConfig>;
pub(crate) type LogEntry = openraft::alias::EntryOf<TypeConfig>;
/// Whom a replica follows, or has promised to.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;

/// This replica's vote, role and membership.
pub(crate) type Roles =
    tokio::sync::watch::Receiver<openraft::metrics::RaftServerMetrics<TypeConfig>>;

/// No server has this ID.
pub(crate) const NOBODY: u64 = 0;

/// One transaction on its way through the log.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// Happens only in an entry of this reign.
    pub epoch: Option<Epoch>,
    pub txn: Txn,
}

/// Proposals that share a log entry. Each is judged by itself, in order.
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

/// What a log entry orders: all that changes the state.
#[derive(Clone, Debug)]
pub enum Command {
    Batch(Batch),
    /// The level rises.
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
    Conflict(Key, Revision),
    Deposed,
}

/// What became of each proposal of an entry, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes(pub Vec<Result<Committed, Refusal>>);

pub(crate) fn raft_config(config: &StoreConfig) -> Result<Config, openraft::ConfigError> {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "caravel".into(),
        heartbeat_interval: millis(config.timing.heartbeat),
        // openraft's timers are fixed, so they suit the greatest distance. The failure detector acts before them (ADR 72).
        election_timeout_min: millis(config.timing.election_min + config.timing.election_max),
        election_timeout_max: millis(config.timing.deadline()),
        install_snapshot_timeout: millis(config.timing.snapshot),
        // `replication::retention` trims the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // A restarted leader would campaign without a pre-vote, and could depose its successor.
        enable_leader_restore: Some(false),
        // A follower whose disk was rolled back gets its entries again. `RollbackGuard` restricts its vote until then.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
    .validate()
}
