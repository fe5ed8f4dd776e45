//! The receiving side of the Raft transport: `Peer` handles the RPCs of other replicas.
//!
//! A replica loses acknowledged entries if its disk is rolled back, as when a virtual machine is
//! restored. To keep Raft safe, a starting replica asks the other voters where their logs end. The
//! [`RollbackGuard`] enforces two rules:
//!
//! - The replica accepts no entries until those voters have responded or timed out.
//! - The replica votes only for a candidate that has the entries which those voters reported.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{LogIdOptionExt as _, ReadPolicy};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::disk::disk_space::DiskFullAlarm;
use crate::objects::state::Image;
use crate::objects::urgency::Urgency;
use crate::raft::detector::Detector;
use crate::raft::log::{Tail, is_consecutive};
use crate::raft::machine::{Raft, SharedState};
use crate::raft::rollback::RollbackGuard;
use crate::raft::transport::{AppendResponse, ForwardError, Target};
use crate::raft::{Batch, Command, LogId, Outcomes, TypeConfig, Vote};
use crate::replication::election::campaign;
use crate::replication::level::Halt;
use crate::replication::wire::SnapshotHead;

/// The most rounds of early elections after the leader's process has exited. The ordinary election
/// timers take over afterwards.
const MAX_EARLY_ELECTION_ROUNDS: usize = 10;

/// A follower whose disk has flushed nothing for this long stops responding to heartbeats.
const DISK_STALL: Duration = Duration::from_secs(3);

pub(crate) type Fatal = openraft::errors::Fatal<TypeConfig>;

type InstallResult = Result<SnapshotResponse<TypeConfig>, Fatal>;

/// A snapshot installation in progress. Its future is stored outside the request, so that the
/// installation can be finished even if the sender of the snapshot disconnects.
pub(crate) type Installation = Arc<tokio::sync::Mutex<Option<BoxFuture<'static, InstallResult>>>>;

/// Handles the RPCs that other replicas send to this one.
#[derive(Clone)]
pub struct Peer {
    pub(crate) raft: Raft,
    /// The failure detector, which decides whether the leader and a quorum are alive.
    pub(crate) detector: Arc<Detector>,
    pub(crate) alarm: Option<DiskFullAlarm>,
    /// Stops this replica with a reason, which `Store::failure` then returns.
    pub(crate) halt: Halt,
    pub(crate) guard: Arc<RollbackGuard>,
    /// The in-memory part of the log.
    pub(crate) tail: Arc<Mutex<Tail>>,
    pub(crate) installation: Installation,
    pub(crate) shared: Arc<SharedState>,
}

impl Peer {
    /// Stops this replica because its leader sent a message that this release cannot decode. The
    /// replica must not continue without that message.
    pub fn stop_for_undecodable_message(&self, why: &dyn std::fmt::Display) {
        self.halt.now(format!(
            "another server sent a message that this release cannot decode: {why}"
        ));
    }

    /// Stops this replica for any other reason.
    pub fn stop(&self, why: String) {
        self.halt.now(why);
    }

    /// Handles one append or heartbeat. `guard.opened()` waits for the rollback check at start-up.
    pub async fn append(
        &self,
        mut request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResponse, Fatal> {
        self.guard.record_committed(request.leader_commit);
        self.guard.opened().await;
        if request.entries.is_empty() {
            self.detector
                .record_heartbeat(request.vote.leader_id.node_id);
        }
        // Entries with a gap are dropped, and the rest of the request is handled. The response
        // `PartialSuccess` then tells the leader that the entries were not appended.
        let is_gapless = has_no_gap(&request);
        if !is_gapless {
            request.entries.clear();
        }
        let result = self.raft.append_entries(request).await;
        let response = match result.map_err(RaftError::unwrap_fatal)? {
            Ok(_) if is_gapless => AppendResponse::Success,
            Ok(matched) => AppendResponse::PartialSuccess(matched),
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            // The sender is a deposed leader.
            Err(AppendError::HigherVote(vote)) => return Ok(AppendResponse::HigherVote(vote)),
        };
        if response == AppendResponse::Success {
            self.wait_for_stalled_disk().await;
        }
        self.detector.record_leader();
        Ok(response)
    }

    /// Delays the response while this follower's disk is stalled. A follower that cannot write must
    /// not count as healthy, for its leader or for its clients.
    async fn wait_for_stalled_disk(&self) {
        let mut progress = self.raft.watch_log_progress();
        let flushed = progress.get();
        let last_appended = self.tail.lock().appended;
        let last_flushed = flushed.as_ref().and_then(|io| io.last_log_id);
        let (Some(last_flushed), Some(last_appended)) = (last_flushed, last_appended) else {
            return;
        };
        if self.detector.disk_stall(last_flushed.index, last_appended) >= DISK_STALL {
            // Wait for the next flush. The wait fails only when Raft has stopped.
            let _ = progress.wait_until(|current| *current != flushed).await;
        }
    }

    /// Handles a pipelined stream of appends, and responds to each in order. The responses end when
    /// the requests end, at the first rejection, or before a request with a gap.
    pub fn appends(
        &self,
        requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> impl Stream<Item = Result<AppendResult<TypeConfig>, Fatal>> + Send + 'static {
        let detector = self.detector.clone();
        let guard = self.guard.clone();
        let requests = requests.take_while(|request| ready(has_no_gap(request)));
        let requests = requests.then(move |request| {
            let guard = guard.clone();
            async move {
                guard.record_committed(request.leader_commit);
                guard.opened().await;
                request
            }
        });
        self.raft.stream_append(requests).inspect(move |result| {
            // A request from a deposed leader does not show that a leader is alive.
            let is_deposed_or_fatal =
                matches!(result, Ok(Err(AppendError::HigherVote(_))) | Err(_));
            if !is_deposed_or_fatal {
                detector.record_leader();
            }
        })
    }

    /// Handles a candidate's request for a vote. The conditions of `pre_vote` are checked first,
    /// and openraft casts the vote only if they hold.
    pub async fn vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, Fatal> {
        let response = self.pre_vote(request.clone()).await?;
        if !response.vote_granted {
            return Ok(response);
        }
        // The leader is gone, so do not wait for openraft's leader lease to expire. Marking the
        // request as a leadership transfer skips the lease, but not the checks of log and term.
        request.leadership_transfer_from = Some(response.vote);
        self.raft
            .vote(request)
            .await
            .map_err(RaftError::unwrap_fatal)
    }

    /// Whether this replica would grant the vote. All of these must hold:
    ///
    /// - This replica has no live leader, or that leader is handing over to the candidate.
    /// - The candidate's vote and log are at least as new as this replica's.
    /// - The rollback guard allows the candidate.
    pub async fn pre_vote(
        &self,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, Fatal> {
        // openraft supplies this replica's vote and the end of its log. Its decision is not used.
        let local = self.raft.pre_vote(request.clone()).await;
        let local = local.map_err(RaftError::unwrap_fatal)?;
        let is_current_leader = |leader: Vote| leader.leader_id.term == local.vote.leader_id.term;
        let is_handover = request
            .leadership_transfer_from
            .is_some_and(is_current_leader);
        let may_elect = is_handover || !self.detector.has_leader(local.vote);
        let is_up_to_date = request.vote >= local.vote && request.last_log_id >= local.last_log_id;
        let vote_granted = may_elect && is_up_to_date && self.guard.allows(request.last_log_id);
        Ok(VoteResponse {
            vote_granted,
            ..local
        })
    }

    /// Installs a snapshot that the leader has sent.
    pub async fn snapshot(
        &self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, Image>,
    ) -> InstallResult {
        self.guard.record_committed(snapshot.meta.last_log_id);
        self.guard.opened().await;
        // Snapshots are passed to openraft one at a time, because its queue would keep in memory
        // every snapshot that arrives while the disk hangs. A snapshot that waits here is freed
        // when its request is cancelled.
        let mut installation = self.installation.lock().await;
        // First finish an installation whose request was cancelled.
        if let Some(abandoned) = installation.as_mut() {
            let _ = abandoned.await;
        }
        let raft = self.raft.clone();
        let install = async move { raft.install_full_snapshot(vote, snapshot).await };
        // Store the future before awaiting it, so that it survives if this request is cancelled.
        let running = installation.insert(Box::pin(install));
        let result = running.await;
        *installation = None;
        self.detector.record_leader();
        result
    }

    /// Returns a snapshot of this replica's state with its log position, or `None` if it has
    /// applied nothing.
    pub async fn state(&self) -> Result<Option<(SnapshotHead, Image)>, Fatal> {
        let snapshot = self.raft.get_snapshot().await;
        let vote = self.raft.metrics().borrow_watched().vote;
        let snapshot = snapshot.map_err(RaftError::unwrap_fatal)?;
        Ok(snapshot.map(|snapshot| {
            let head = SnapshotHead {
                vote,
                meta: snapshot.meta,
            };
            (head, snapshot.snapshot)
        }))
    }

    pub async fn transfer_leader(
        &self,
        request: TransferLeaderRequest<TypeConfig>,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Fatal> {
        self.raft.handle_transfer_leader(request).await
    }

    /// The leader that this replica follows. `None` if it is the leader itself, or knows of none.
    pub fn leader(&self) -> Option<Target> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let leader = metrics.current_leader.filter(|id| *id != metrics.id)?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        Some(Target {
            id: leader,
            address: node.addr.clone(),
        })
    }

    /// Starts an election early, because the process of `leader` is known to have exited.
    /// Followers then need not wait for the election timeout.
    ///
    /// The remaining voters campaign in turn, one per heartbeat interval, to avoid a split vote. If
    /// server 1 of three exits, server 2 campaigns in round 0. If server 2 is rejected because it
    /// lacks entries, server 3 campaigns in round 1.
    ///
    /// A false alarm is harmless: a live leader and its other followers reject the pre-vote.
    pub async fn leader_ended(&self, leader: u64) {
        let begun = Instant::now();
        let term = self.raft.metrics().borrow_watched().current_term;
        let pause = Duration::from_millis(self.raft.config().heartbeat_interval);
        for round in 0..MAX_EARLY_ELECTION_ROUNDS {
            let metrics = self.raft.metrics().borrow_watched().clone();
            let still_follows =
                metrics.current_leader == Some(leader) && metrics.current_term == term;
            if !still_follows || self.has_heard_leader_after(begun, pause) {
                return;
            }
            let mut voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
            voters.retain(|id| *id != leader);
            // A learner is not among the voters, and does not campaign.
            let Some(position) = voters.iter().position(|id| *id == metrics.id) else {
                return;
            };
            // From now on this replica grants other candidates' pre-votes too.
            self.detector.record_leader_exit();
            let is_my_turn = round % voters.len() == position;
            if is_my_turn {
                let result = campaign(&self.raft, metrics.vote).await;
                if result.is_err() {
                    return;
                }
            }
            sleep(pause).await;
        }
    }

    /// Whether a leader's message has arrived more than `grace` after `exited`. An earlier message
    /// does not show that the leader is alive, because it may have been sent before the exit.
    fn has_heard_leader_after(&self, exited: Instant, grace: Duration) -> bool {
        match self.detector.leader_silence() {
            // The last message arrived `silence` ago.
            Some(silence) => silence + grace < exited.elapsed(),
            None => false,
        }
    }

    /// Commits client writes that a follower has forwarded. `ForwardError::NotDelivered` means that
    /// the writes had no effect, and `ForwardError::Unknown` means that they may have been
    /// committed.
    pub async fn propose(&self, batch: Batch) -> Result<Outcomes, ForwardError> {
        let urgency = || {
            let state = self.shared.state.read().clone();
            let each = batch.0.iter().map(|one| Urgency::of(&one.txn, &state));
            each.min().unwrap_or(Urgency::Ordinary)
        };
        if let Some(alarm) = &self.alarm
            && let Some(why) = alarm.refusal(&self.raft, urgency)
        {
            return Err(ForwardError::Full(why));
        }
        if !self.detector.has_quorum() {
            return Err(ForwardError::NotDelivered);
        }
        match self.raft.client_write(Command::Batch(batch)).await {
            Ok(response) => Ok(response.data),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(ForwardError::NotDelivered)
            }
            Err(RaftError::APIError(_) | RaftError::Fatal(_)) => Err(ForwardError::Unknown),
        }
    }

    /// Whether this replica's disk is full.
    pub fn is_full(&self) -> bool {
        self.alarm
            .as_ref()
            .and_then(DiskFullAlarm::message)
            .is_some()
    }

    /// Returns the read index: the entry that a replica must have applied to serve a linearizable
    /// read that starts now.
    pub async fn read_index(&self) -> Result<Option<LogId>, ForwardError> {
        let index = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        index
            .map(|read| Some(*read.read_log_id().log_id()))
            .map_err(|_| ForwardError::NotDelivered)
    }
}

/// Whether the request's entries follow its previous entry without a gap. A leader of release 0.3.0
/// or earlier may skip entries that it has purged meanwhile, and openraft does not check that.
fn has_no_gap(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let is_gapless = is_consecutive(&request.entries, request.prev_log_id.next_index());
    if !is_gapless {
        tracing::warn!("the leader sent log entries with a gap; they are not appended");
    }
    is_gapless
}
