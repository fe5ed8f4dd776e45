//! The election timer. It replaces openraft's fixed timeout with the timeout of the failure
//! detector, which allows for each peer's round-trip time (ADR 72).

use std::sync::Arc;

use openraft::ServerState;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use tokio::time::sleep;

use crate::raft::detector::Detector;
use crate::raft::machine::Raft;
use crate::raft::{NOBODY, ServerMetricsReceiver, TypeConfig, Vote};

/// Campaigns whenever this replica has been without a leader for an election timeout. Returns when Raft stops.
pub(crate) async fn run(raft: Raft, mut metrics: ServerMetricsReceiver, detector: Arc<Detector>) {
    loop {
        // A change of this replica's vote, role or membership restarts the timer.
        let server = metrics.borrow_and_update().clone();
        let timer = async {
            let timing = detector.timing;
            let random = caravel_host::random::range(timing.election_min..=timing.election_max);
            // First give an election in progress time to finish. It needs a round trip for the
            // votes, and another for the first heartbeat. The random delay keeps the replicas from
            // campaigning at the same moment.
            let voters = server.membership_config.voter_ids();
            let farthest = voters.map(|id| detector.round_trip(id)).max();
            sleep(random + farthest.unwrap_or_default() * 2).await;
            let leader = server.vote.leader_id.node_id;
            // Then wait until the leader has been silent for its whole timeout plus the random
            // delay. Each request from the leader resets the silence, so this loop goes on while
            // the leader is healthy. If no leader was ever heard, there is no wait.
            while let Some(silence) = detector.leader_silence()
                && let left = (detector.timeout(leader) + random).saturating_sub(silence)
                && !left.is_zero()
            {
                sleep(left).await;
            }
            campaign(&raft, server.vote).await
        };
        let is_running = tokio::select! {
            biased;
            changed = metrics.changed() => changed.is_ok(),
            result = timer, if server.state != ServerState::Leader => result.is_ok(),
        };
        if !is_running {
            return;
        }
    }
}

/// Starts an election, unless this replica has moved on from `vote` to another term or leader.
pub(crate) async fn campaign(raft: &Raft, vote: Vote) -> Result<(), Fatal<TypeConfig>> {
    // `vote` comes from openraft's metrics, which lag while a slow disk stores a newer vote.
    if raft.with_raft_state(|state| *state.vote_ref()).await? != vote {
        return Ok(());
    }
    // openraft starts no election while it considers the leader's lease valid. A leadership
    // transfer to nobody ends that lease. Only the target of a transfer can refuse it, and this one
    // has no target, so the result is ignored.
    let transfer = TransferLeaderRequest::new(vote, NOBODY, None);
    let _ = raft.handle_transfer_leader(transfer).await?;
    // `true` starts with a pre-vote.
    raft.trigger().elect(true).await
}
