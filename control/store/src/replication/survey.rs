//! The *survey*: at each start, a replica asks the other voters for their votes and the ends of
//! their logs (ADR 51).
//!
//! The replica's disk may have been rolled back, for example by restoring a virtual machine, and it
//! would then have forgotten votes and entries. So it adopts any newer vote, and reports the logs
//! to the `RollbackGuard`, which refuses candidates that lack those entries. The replica takes no
//! part in Raft until the survey *opens* that guard.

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
/// The reported logs restrict this replica's vote for this many election timeouts. That gives the
/// voter with the longest log time to get elected.
pub(crate) const ELECTIONS: u32 = 20;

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

    pub async fn run(self, voters: Vec<Target>) {
        let mut all = join_all(voters.iter().map(|voter| self.query(voter)));
        let is_complete = timeout(GRACE, &mut all).await.is_ok();
        self.guard.open();
        if !is_complete && timeout_at(self.guard.survey_expires, all).await.is_err() {
            tracing::debug!("not every voter responded at the start");
        }
    }

    async fn query(&self, voter: &Target) {
        let response = loop {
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

    /// Raises this replica's vote to `seen`, as openraft does after a rejected pre-vote. It does so
    /// by sending itself a vote request. No candidate gets the response, so none gains a vote by
    /// it.
    async fn adopt(&self, seen: Vote) {
        let vote = Vote {
            committed: false,
            ..seen
        };
        // Another voter's response may change this replica's vote in between, and the request is then refused.
        while let Ok(own) = self.raft.with_raft_state(|state| *state.vote_ref()).await
            && vote > own
        {
            let request = VoteRequest {
                vote,
                // These two fields make openraft skip its checks of the candidate's log and of the
                // leader's lease.
                last_log_id: Some(LogId::new(vote.leader_id, u64::MAX)),
                leadership_transfer_from: Some(own),
            };
            if !self
                .raft
                .vote(request)
                .await
                .is_ok_and(|response| response.vote != own)
            {
                return;
            }
        }
    }
}
