//! The *survey*: at each start, a replica asks the other voters for their votes and the ends of
//! their logs (ADR 51). A `Vote` is a replica's newest term and its candidate in that term.
//!
//! The replica needs these because its disk may have been rolled back, for example by restoring a
//! virtual machine. It would then have forgotten votes and log entries. So it adopts any newer
//! vote, and it votes for no candidate whose log is behind another voter's.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::network::RPCOption;
use openraft::raft::VoteRequest;
use tokio::time::{sleep, timeout, timeout_at};

use crate::raft::machine::Raft;
use crate::raft::rollback::RollbackGuard;
use crate::raft::transport::{Target, Transport, probe};
use crate::raft::{LogId, Vote};

/// How long a start waits for a voter that does not respond.
const GRACE: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(100);
/// The survey expires after this many election timeouts, and candidates that are behind are then
/// accepted. Until then, the voter with the longest log has time to get elected.
pub(crate) const LIFETIME_IN_ELECTIONS: u32 = 20;

pub(crate) struct Survey {
    pub raft: Raft,
    pub transport: Arc<dyn Transport>,
    /// Keeps this replica out of Raft until `open`, and then refuses candidates that are behind.
    pub guard: Arc<RollbackGuard>,
}

impl Survey {
    /// Returns the other voters. The list is empty if Raft has stopped.
    pub async fn voters(&self) -> Vec<Target> {
        let me = *self.raft.node_id();
        let voters = self.raft.with_raft_state(move |state| {
            let members = state.membership_state.effective().membership();
            let target = |id| {
                Some(Target {
                    id,
                    address: members.get_node(&id)?.addr.clone(),
                })
            };
            members
                .voter_ids()
                .filter(|id| *id != me)
                .filter_map(target)
                .collect::<Vec<_>>()
        });
        voters.await.unwrap_or_default()
    }

    /// Queries the voters, and lets the replica join Raft after at most `GRACE`. Slower voters are
    /// still queried until the survey expires.
    pub async fn run(self, voters: Vec<Target>) {
        let mut all = join_all(voters.iter().map(|voter| self.query(voter)));
        let is_complete = timeout(GRACE, &mut all).await.is_ok();
        self.guard.open();
        if is_complete {
            return;
        }
        if timeout_at(self.guard.survey_expires, all).await.is_err() {
            tracing::debug!("not every voter responded at the start");
        }
    }

    async fn query(&self, voter: &Target) {
        let response = loop {
            // This is a pre-vote for term 0. It changes nothing, and the voter responds with its
            // vote and its last log ID.
            let request = probe(*self.raft.node_id());
            match self
                .transport
                .pre_vote(voter, request, RPCOption::new(GRACE * 2))
                .await
            {
                Ok(response) => break response,
                Err(_) => sleep(RETRY).await,
            }
        };
        self.guard.record_surveyed(response.last_log_id);
        self.adopt(response.vote).await;
    }

    /// Raises this replica's vote to `seen`, as openraft does after a rejected pre-vote. To do so,
    /// the replica sends itself a vote request. No candidate receives the response, so no candidate
    /// gains a vote.
    async fn adopt(&self, seen: Vote) {
        // A vote is `committed` once its candidate has won. A vote request carries one that is not.
        let vote = Vote {
            committed: false,
            ..seen
        };
        loop {
            let Ok(own) = self.raft.with_raft_state(|state| *state.vote_ref()).await else {
                return;
            };
            let is_newer = vote > own;
            if !is_newer {
                return;
            }
            let request = VoteRequest {
                vote,
                // These two fields make openraft skip its checks of the candidate's log and of the
                // leader's lease.
                last_log_id: Some(LogId::new(vote.leader_id, u64::MAX)),
                leadership_transfer_from: Some(own),
            };
            let Ok(response) = self.raft.vote(request).await else {
                return;
            };
            // An unchanged vote means that openraft refused, so give up. Otherwise compare again,
            // because a concurrent `adopt` may have set a vote that is still older than `seen`.
            if response.vote == own {
                return;
            }
        }
    }
}
