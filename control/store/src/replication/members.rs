//! Changes the Raft membership. The leader makes the changes, for one server at a time. A new
//! server starts as a learner.
//!
//! A change that would leave no quorum of responsive voters is refused up front. This follows
//! etcd's member commands (learner, promote, strict reconfiguration check).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{BasicNode, ChangeMembers, RaftMetrics};
use tokio::time::{Instant, timeout_at};

use crate::raft::machine::Raft;
use crate::raft::transport::Target;
use crate::raft::{LogId, TypeConfig};
use crate::replication::level::Level;
use crate::replication::propose::target;

/// The most log entries that a learner may lack when it is promoted. The learner receives that many
/// entries within a heartbeat or two.
const MAX_PROMOTION_LAG: u64 = 256;
/// A replica that has not responded to the leader for this long counts as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(3);
/// How long to wait for a committed change to appear in the list of members.
const LIST_UPDATE_TIMEOUT: Duration = Duration::from_secs(5);

type ChangeOutcome =
    Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>;

/// One member as this replica knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    pub id: u64,
    /// The address at which other replicas reach it.
    pub address: String,
    /// False for a learner, which replicates the log but does not vote.
    pub voter: bool,
    /// The last log index known to be on the member's disk. Only the leader knows this index, and
    /// only after the member's first response.
    pub matched: Option<u64>,
    /// The time since the member's last response to the leader. Only the leader knows this time. It
    /// reports zero for itself.
    pub silent: Option<Duration>,
}

impl Replica {
    /// The number of entries that the member lacks, if the leader's last index is `end`.
    #[must_use]
    pub fn lag(&self, end: u64) -> Option<u64> {
        self.matched.map(|matched| end.saturating_sub(matched))
    }

    /// The milliseconds since the member's last response. If the member has never responded, the
    /// result is `led`, which is the time since the leader's election.
    #[must_use]
    pub fn silent_ms(&self, led: Option<Duration>) -> Option<u64> {
        let silent = self.silent.or(led)?;
        Some(u64::try_from(silent.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Why the membership was not changed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MemberError {
    /// Only the leader changes the membership. This holds the current leader, if it is known.
    #[error("this server is not the leader")]
    NotLeader(Option<Target>),
    #[error("there is no member {0}")]
    Unknown(u64),
    #[error("another membership change is in progress; try again when it is done")]
    Busy,
    #[error(
        "without server {id}, only {living} of {voters} voters would be reachable, which is not a majority. Start or remove the unreachable servers first"
    )]
    Majority {
        id: u64,
        living: usize,
        voters: usize,
    },
    #[error("server {0} is the only voter")]
    Last(u64),
    #[error("server {0} did not catch up in time; it remains a learner and can be promoted later")]
    Behind(u64),
    #[error(
        "server {id} supports log entries up to level {supports}, and the cluster is at level {level}: start a newer release on it"
    )]
    Level {
        id: u64,
        supports: Level,
        level: Level,
    },
    #[error("no other voter is reachable to become the leader")]
    Nobody,
    #[error("server {0} does not respond: it cannot become the leader")]
    Silent(u64),
    #[error("the outcome is unknown: {0}")]
    Unsettled(String),
}

/// Reads and changes the Raft membership through one replica.
#[derive(Clone)]
pub struct Members {
    pub(crate) raft: Raft,
}

impl Members {
    /// Returns all members, ordered by ID.
    #[must_use]
    pub fn list(&self) -> Vec<Replica> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let leads = metrics.current_leader == Some(metrics.id);
        let matched = |id: u64| match &metrics.replication {
            Some(known) if leads => known.get(&id)?.map(|id| id.index),
            _ => None,
        };
        let silent = |id: u64| {
            if leads && id == metrics.id {
                return Some(Duration::ZERO);
            }
            let answered = metrics.heartbeat.as_ref()?.get(&id)?.as_ref()?;
            Some(answered.elapsed())
        };
        membership
            .nodes()
            .map(|(id, node)| Replica {
                id: *id,
                address: node.addr.clone(),
                voter: voters.contains(id),
                matched: matched(*id),
                silent: silent(*id),
            })
            .collect()
    }

    /// The current leader, as far as this replica knows.
    #[must_use]
    pub fn leader(&self) -> Option<Target> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let id = metrics.current_leader?;
        let address = metrics
            .membership_config
            .membership()
            .get_node(&id)
            .map(|node| node.addr.clone())
            .unwrap_or_default();
        Some(Target { id, address })
    }

    /// Adds a learner. For an existing member, it only updates the address.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn add(&self, id: u64, address: &str) -> Result<(), MemberError> {
        let node = BasicNode {
            addr: address.to_owned(),
        };
        let outcome = match self.list().into_iter().find(|member| member.id == id) {
            Some(member) if member.address == address => return Ok(()),
            Some(_) => {
                let moved = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
                self.raft.change_membership(moved, true).await
            }
            None => self.raft.add_learner(id, node, false).await,
        };
        self.finish_change(outcome).await
    }

    /// Returns the result of a membership change. After a success, it waits until the list of
    /// members shows the change, because that list lags a little.
    async fn finish_change(&self, outcome: ChangeOutcome) -> Result<(), MemberError> {
        let committed = Some(committed_log_id(outcome)?);
        let shows =
            |metrics: &RaftMetrics<TypeConfig>| *metrics.membership_config.log_id() >= committed;
        let wait = self.raft.wait(Some(LIST_UPDATE_TIMEOUT));
        if let Err(error) = wait.metrics(shows, "the list of members").await {
            tracing::debug!(%error, "an agreed change does not show yet");
        }
        Ok(())
    }

    /// Promotes a learner to a voter once it has nearly caught up with the log.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn promote(&self, id: u64, deadline: Instant) -> Result<(), MemberError> {
        self.wait_until_caught_up(id, deadline).await?;
        let voters = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.finish_change(self.raft.change_membership(voters, true).await)
            .await
    }

    async fn wait_until_caught_up(&self, id: u64, deadline: Instant) -> Result<(), MemberError> {
        let mut metrics = self.raft.metrics();
        loop {
            if !self.raft.is_leader() {
                return Err(MemberError::NotLeader(self.leader()));
            }
            let members = self.list();
            let member = members
                .iter()
                .find(|member| member.id == id)
                .ok_or(MemberError::Unknown(id))?;
            let end = metrics.borrow_watched().last_log_index.unwrap_or(0);
            if member.voter
                || member
                    .matched
                    .is_some_and(|at| at + MAX_PROMOTION_LAG >= end)
            {
                return Ok(());
            }
            match timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(MemberError::NotLeader(None)),
                Err(_) => return Err(MemberError::Behind(id)),
            }
        }
    }

    /// Removes a member. A leader that removes itself steps down once the change is committed.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn remove(&self, id: u64) -> Result<(), MemberError> {
        let members = self.list();
        let member = members
            .iter()
            .find(|member| member.id == id)
            .ok_or(MemberError::Unknown(id))?;
        let removal = BTreeSet::from([id]);
        let removal = if member.voter {
            let deadline = Instant::now() + UNREACHABLE_AFTER;
            self.check_reachability(deadline, |members| keeps_majority(members, id))
                .await?;
            ChangeMembers::RemoveVoters(removal)
        } else {
            ChangeMembers::RemoveNodes(removal)
        };
        self.finish_change(self.raft.change_membership(removal, false).await)
            .await
    }

    /// Runs a check that depends on which voters are reachable. A new leader has not heard from all
    /// voters yet, so a failed check is repeated until each voter has responded once, or the
    /// deadline has passed.
    async fn check_reachability<T>(
        &self,
        deadline: Instant,
        check: impl Fn(&[Replica]) -> Result<T, MemberError>,
    ) -> Result<T, MemberError> {
        use MemberError::{Majority, Nobody, Silent};
        let deadline = deadline.min(Instant::now() + UNREACHABLE_AFTER);
        let mut metrics = self.raft.metrics();
        loop {
            let members = self.list();
            let result = check(&members);
            let may_be_premature = matches!(result, Err(Majority { .. } | Nobody | Silent(_)))
                && members
                    .iter()
                    .any(|member| member.voter && member.silent.is_none());
            if may_be_premature && !self.raft.is_leader() {
                return Err(MemberError::NotLeader(self.leader()));
            }
            if !may_be_premature
                || !matches!(timeout_at(deadline, metrics.changed()).await, Ok(Ok(())))
            {
                return result;
            }
        }
    }

    /// Transfers the leadership to `to`, or to the reachable voter with the longest log, and waits
    /// until that server is the leader.
    ///
    /// # Errors
    /// See [`MemberError`].
    pub async fn transfer(&self, to: Option<u64>, deadline: Instant) -> Result<u64, MemberError> {
        if !self.raft.is_leader() {
            return Err(MemberError::NotLeader(self.leader()));
        }
        let me = *self.raft.node_id();
        let to = self
            .check_reachability(deadline, |members| successor(members, me, to))
            .await?;
        if to == me {
            return Ok(me);
        }
        let mut metrics = self.raft.metrics();
        if !self.raft.is_leader() {
            return Err(MemberError::NotLeader(self.leader()));
        }
        self.raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|error| MemberError::Unsettled(error.to_string()))?;
        loop {
            if metrics.borrow_watched().current_leader == Some(to) {
                return Ok(to);
            }
            match timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => {
                    return Err(MemberError::Unsettled(format!(
                        "server {to} did not become the leader in time"
                    )));
                }
            }
        }
    }
}

fn is_reachable(member: &Replica) -> bool {
    member
        .silent
        .is_some_and(|silent| silent < UNREACHABLE_AFTER)
}

/// Chooses the next leader: `to`, which must be a reachable voter, or else the reachable voter with the longest log.
fn successor(members: &[Replica], me: u64, to: Option<u64>) -> Result<u64, MemberError> {
    let mut voters = members.iter().filter(|member| member.voter);
    match to {
        Some(id) => match voters.find(|member| member.id == id) {
            Some(member) if id == me || is_reachable(member) => Ok(id),
            Some(_) => Err(MemberError::Silent(id)),
            None => Err(MemberError::Unknown(id)),
        },
        None => voters
            .filter(|member| member.id != me && is_reachable(member))
            .max_by_key(|member| member.matched)
            .map(|member| member.id)
            .ok_or(MemberError::Nobody),
    }
}

/// Checks that a quorum of the remaining voters is reachable if `id` is removed.
fn keeps_majority(members: &[Replica], id: u64) -> Result<(), MemberError> {
    let rest = || {
        members
            .iter()
            .filter(|member| member.voter && member.id != id)
    };
    let (voters, living) = (
        rest().count(),
        rest().filter(|member| is_reachable(member)).count(),
    );
    if voters == 0 {
        return Err(MemberError::Last(id));
    }
    if living * 2 <= voters {
        return Err(MemberError::Majority { id, living, voters });
    }
    Ok(())
}

/// Returns the log ID of a committed membership change, or converts its error.
fn committed_log_id(outcome: ChangeOutcome) -> Result<LogId, MemberError> {
    match outcome {
        Ok(change) => Ok(change.log_id),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader))) => {
            Err(MemberError::NotLeader(target(&leader)))
        }
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        ))) => Err(MemberError::Busy),
        Err(other) => Err(MemberError::Unsettled(other.to_string())),
    }
}

/// The voters of a new cluster.
pub(crate) fn founders(members: BTreeMap<u64, String>) -> BTreeMap<u64, BasicNode> {
    members
        .into_iter()
        .map(|(id, addr)| (id, BasicNode { addr }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_that_the_quorum_needs_is_not_removed() {
        let voter = |id: u64, silent_seconds: Option<u64>| Replica {
            id,
            address: String::new(),
            voter: true,
            matched: None,
            silent: silent_seconds.map(Duration::from_secs),
        };
        let reachable = |id| voter(id, Some(0));
        let unreachable = |id| voter(id, Some(9));
        let never_heard = |id| voter(id, None);
        let learner = |id| Replica {
            voter: false,
            ..reachable(id)
        };
        // The second argument is the ID of the member to remove.
        assert!(keeps_majority(&[reachable(1), reachable(2), reachable(3)], 1).is_ok());
        assert!(keeps_majority(&[reachable(1), reachable(2), unreachable(3)], 3).is_ok());
        assert!(keeps_majority(&[reachable(1), reachable(2), unreachable(3)], 2).is_err());
        assert!(keeps_majority(&[reachable(1), never_heard(2)], 1).is_err());
        assert!(keeps_majority(&[reachable(1), learner(2)], 1).is_err());
    }
}
