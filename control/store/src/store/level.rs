//! How the store uses the cluster's *feature level*: to encode proposals, to admit members, and to
//! raise the level.
//!
//! The level is the version of the log entry formats that every member supports. The level rises
//! once all members support a higher version, and it is never lowered.

use std::collections::BTreeMap;

use openraft::errors::{ClientWriteError, RaftError};
use tokio::time::timeout;

use super::Store;
use crate::objects::txn::{Epoch, Txn};
use crate::raft::Command;
use crate::replication::level::{self, Level, Raise, RaiseError};
use crate::replication::members::MemberError;

impl Store {
    /// The cluster's level, as far as this replica has applied the log.
    #[must_use]
    pub fn level(&self) -> Level {
        self.snapshot().state().level()
    }

    /// The highest level that this replica supports.
    #[must_use]
    pub fn supports(&self) -> Level {
        self.inner.config.supports
    }

    /// Converts `txn` to the most compact form that the cluster's level allows. From the level
    /// `SPLICES` on, an update may be logged as a delta (a *splice*) instead of the whole object.
    pub(super) fn with_updates_as_deltas(&self, txn: Txn) -> Txn {
        let snapshot = self.snapshot();
        match snapshot.state().level() >= Level::SPLICES {
            true => snapshot.state().splice(txn),
            false => txn,
        }
    }

    /// Checks that the server `id` may be a member. `supports` is the highest level that it
    /// supports.
    ///
    /// # Errors
    /// The server does not support the cluster's level.
    pub fn check_supports_level(&self, id: u64, supports: Level) -> Result<(), MemberError> {
        match self.level() {
            level if supports < level => Err(MemberError::Level {
                id,
                supports,
                level,
            }),
            _ => Ok(()),
        }
    }

    /// Adds the server `id` as a learner. `supports` is the highest level that it supports.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn admit(&self, id: u64, address: &str, supports: Level) -> Result<(), MemberError> {
        // The lock keeps the level from rising between the check and the addition.
        let _gate = self.inner.level_gate.lock().await;
        self.check_supports_level(id, supports)?;
        self.members().add(id, address).await
    }

    /// Raises the level to the highest one that every member supports, and returns the resulting
    /// level. `reports` has each member's highest level, including this replica's. `epoch` is the
    /// leader's term in which the reports were collected.
    ///
    /// # Errors
    /// See [`RaiseError`]. The level stays as it is while any member has not reported, or does not
    /// support a higher level.
    pub async fn raise(
        &self,
        epoch: Epoch,
        reports: &BTreeMap<u64, Level>,
    ) -> Result<Level, RaiseError> {
        let _gate = self.inner.level_gate.lock().await;
        if *self.inner.leadership.borrow() != Some(epoch) {
            return Err(RaiseError::Deposed);
        }
        let members = self.members().list();
        let members = members.iter().map(|member| member.id);
        let Some(to) = level::level_to_raise_to(self.level(), members, reports)? else {
            return Ok(self.level());
        };
        let write = self
            .inner
            .raft
            .client_write(Command::Raise(Raise { epoch, to }));
        match timeout(self.inner.config.timing.commit, write).await {
            Ok(Ok(_)) if self.level() >= to => Ok(to),
            // The command had no effect, or this replica is no longer the leader.
            Ok(Ok(_) | Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(RaiseError::Deposed)
            }
            // Raft failed or the write timed out, so the level may still rise.
            Ok(Err(_)) | Err(_) => Err(RaiseError::Unknown),
        }
    }
}
