//! Ends a leadership transfer that nobody took.
//!
//! An openraft leader that has begun a transfer accepts nothing, sends no heartbeats and never campaigns again. If no other voter can
//! win, say because the successor lost its log, the cluster would stay without a leader (ADR 69).

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::VoteRequest;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::raft::machine::Raft;
use crate::raft::{LogId, Vote};

/// Election timeouts after which a transfer expires. By then the other voters have campaigned.
const ELECTIONS: u32 = 2;
/// No server has this ID, and a vote for it is below every other of its term.
const NOBODY: u64 = 0;

/// Lets each of `transfers` expire. A transfer that is repeated under one vote keeps its first deadline.
pub(crate) async fn run(raft: Raft, mut transfers: watch::Receiver<Option<Vote>>) {
    while transfers.changed().await.is_ok() {
        let leading = *transfers.borrow_and_update();
        if let Some(leading) = leading {
            expire(&raft, leading).await;
        }
    }
}

/// Makes this replica a follower if it still leads with the vote `leading` when the transfer expires.
async fn expire(raft: &Raft, leading: Vote) {
    let within = Duration::from_millis(raft.config().election_timeout_max) * ELECTIONS;
    let mut metrics = raft.server_metrics();
    let deposed = async {
        while metrics.borrow_watched().vote == leading && metrics.changed().await.is_ok() {}
    };
    if timeout(within, deposed).await.is_ok() {
        return;
    }
    tracing::warn!("no other server took the leadership; stepping down for a new election");
    // openraft cannot be told to step down. It does when it grants a vote, which needs a log at least as new as its own.
    let vote = Vote::new(leading.leader_id.term + 1, NOBODY);
    let mut request = VoteRequest::new(vote, Some(LogId::new(vote.leader_id, 0)));
    request.leadership_transfer = true;
    if let Err(error) = raft.vote(request).await {
        tracing::debug!(%error, "Raft stopped before the transfer expired");
    }
}
