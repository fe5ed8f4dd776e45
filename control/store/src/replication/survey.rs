//! The *survey*: at each start, a replica asks the other voters for their votes and the ends of
//! their logs (ADR 51). A replica's `Vote` is the newest term that it knows, together with the
//! candidate that it supports in that term.
//!
//! The replica's disk may have been rolled back, for example by restoring a virtual machine, and
//! the replica would then have forgotten votes and log entries. So it adopts any newer vote. It
//! also gives the voters' last log IDs to the `RollbackGuard`, which keeps this replica from
//! electing a candidate whose log is shorter than theirs. The guard also keeps the replica out of
//! Raft until the survey calls `open`.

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
/// The survey expires after this many election timeouts, and the guard then stops refusing
/// candidates because of it. Until then, the voter with the longest log has time to get elected.
pub(crate) const LIFETIME_IN_ELECTIONS: u32 = 20;

pub(crate) struct Survey {
    pub raft: Raft,
    pub transport: Arc<dyn Transport>,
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
            // If this replica's vote is unchanged, openraft has refused the request, so give up. If
            // it has changed, the cause may be a concurrent `adopt` of another voter's older vote.
            // So compare again.
            if response.vote == own {
                return;
            }
        }
    }
}
