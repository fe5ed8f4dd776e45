//! Batches transactions into Raft log entries, and returns each writer's result.
//!
//! Transactions that are waiting share one entry, and so share one flush and one round trip. No
//! transaction is delayed just to fill a batch. A transaction passes through these functions:
//!
//! 1. `run` takes it from the queue, and `split` groups it with others into an entry.
//! 2. `propose_entry` offers the entry to the local Raft, and retries while there is no leader.
//! 3. On a follower, `forward` sends the entry to the leader.
//! 4. `send_outcomes` returns the outcome to the writer.
//!
//! An error says whether the write certainly did not happen (`NoQuorum`), or may have happened
//! (`Unknown`). If a follower forwards a write and the leader does not respond, the follower looks
//! for the outcome in its own log ([`crate::replication::forwarded`]).
//!
//! An *epoch* is one leader's term. A write that names an epoch is *fenced*: it takes effect only
//! in that epoch.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader, RaftError};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::objects::txn::{CommitError, Committed, Epoch};
use crate::objects::urgency::Urgency;
use crate::raft::detector::Detector;
use crate::raft::machine::{Raft, SharedState};
use crate::raft::transport::{ForwardError, Target, Transport};
use crate::raft::{Batch, Command, Outcomes, Proposal, Refusal, TypeConfig};
use crate::sabotage::{self, Sabotage};

/// The usual number of log entries in flight. While that many are in flight, new transactions
/// accumulate for the next entry.
const USUAL_IN_FLIGHT: usize = 3;
/// The longest time that transactions accumulate. After this time another entry is sent, as long as
/// fewer than `MAX_IN_FLIGHT` are in flight. Without this limit, a write between distant servers
/// would have to wait for an earlier entry to complete.
const MAX_ACCUMULATION: Duration = Duration::from_millis(10);
const MAX_IN_FLIGHT: usize = 32;
/// The pause before a write that found no leader is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// The maximum number of transactions in one log entry.
const MAX_BATCH: usize = 1024;

/// A transaction that waits for its result. Until the result is sent, it holds permits that limit
/// the number and the bytes of the writes in flight.
pub(crate) struct Waiting {
    pub proposal: Proposal,
    /// The transaction's approximate size in bytes.
    pub cost: usize,
    pub answer: oneshot::Sender<Result<Committed, CommitError>>,
    pub _count: OwnedSemaphorePermit,
    pub _bytes: OwnedSemaphorePermit,
}

/// The handles needed to propose transactions: to the local log on the leader, or through the
/// transport on a follower.
#[derive(Clone)]
pub(crate) struct Route {
    pub raft: Raft,
    pub transport: Arc<dyn Transport>,
    /// The state that this replica's readers share with its state machine.
    pub shared: Arc<SharedState>,
    pub detector: Arc<Detector>,
    /// How long a write waits for a leader to exist. If a forwarded write gets no response, the
    /// follower also waits this long for the write to appear in its own log.
    pub leader_within: Duration,
}

/// Batches and proposes transactions until the queue is closed.
pub(crate) async fn run(route: Route, entry_bytes: usize, mut queue: mpsc::Receiver<Waiting>) {
    let mut in_flight = FuturesUnordered::new();
    let mut taken = Vec::new();
    let mut last_proposed = Instant::now();
    let mut serial = 0;
    // The serial numbers of the entries in flight that have a fenced write. The store's
    // `await_undecided_writes` waits until those entries have an outcome.
    let undecided = &route.shared.undecided;
    loop {
        let depth = in_flight.len();
        // With fewer than 3 entries in flight, transactions are taken at once. With 3 to 31, they
        // are taken every 10 ms. With 32, they stay queued until an entry completes.
        let take_queued = async {
            if depth >= USUAL_IN_FLIGHT {
                sleep_until(last_proposed + MAX_ACCUMULATION).await;
            }
            queue.recv_many(&mut taken, MAX_BATCH).await
        };
        tokio::select! {
            biased;
            // An entry has completed, and its writers have their results.
            Some(()) = in_flight.next() => {}
            count = take_queued, if depth < MAX_IN_FLIGHT => {
                // The queue is closed.
                if count == 0 {
                    break;
                }
                last_proposed = Instant::now();
                for entry in split(&mut taken, entry_bytes) {
                    serial += 1;
                    if entry.iter().any(|waiting| waiting.proposal.epoch.is_some()) {
                        undecided.send_if_modified(|serials| serials.insert(serial));
                    }
                    let mark_decided = move |()| {
                        undecided.send_if_modified(|serials| serials.remove(&serial));
                    };
                    let proposing = propose_entry(route.clone(), entry);
                    in_flight.push(proposing.map(mark_decided));
                }
            }
        }
    }
    // Let the remaining entries complete.
    while in_flight.next().await.is_some() {}
}

/// Groups the transactions into log entries of at most `limit` bytes. A larger transaction gets an entry of its own.
fn split(taken: &mut Vec<Waiting>, limit: usize) -> Vec<Vec<Waiting>> {
    let mut entries: Vec<Vec<Waiting>> = Vec::new();
    let mut room = 0;
    for waiting in taken.drain(..) {
        // The caller has stopped waiting, so the transaction is dropped.
        if waiting.answer.is_closed() {
            continue;
        }
        match entries.last_mut() {
            Some(entry) if waiting.cost <= room => {
                room -= waiting.cost;
                entry.push(waiting);
            }
            _ => {
                room = limit.saturating_sub(waiting.cost);
                entries.push(vec![waiting]);
            }
        }
    }
    entries
}

async fn propose_entry(route: Route, entry: Vec<Waiting>) {
    let deadline = Instant::now() + route.leader_within;
    let mut pending = entry;
    loop {
        // A leader without a quorum holds the entry back, so that it can report a definite failure.
        // Once appended, the entry might still be committed later.
        while !route.detector.has_quorum() && route.raft.is_leader() {
            if Instant::now() >= deadline {
                return send_outcomes(pending, Err(CommitError::NoQuorum));
            }
            sleep(RETRY_PAUSE).await;
        }
        let proposals = pending
            .iter()
            .map(|waiting| waiting.proposal.clone())
            .collect();
        let batch = Batch(Arc::new(proposals));
        let result = match route.raft.client_write(Command::Batch(batch)).await {
            // This replica is the leader, and has committed and applied the entry.
            Ok(response) => Ok(response.data),
            // This replica is the leader, but has not heard from a quorum recently.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader)))
                if leader.reason == ForwardReason::LeaseExpired =>
            {
                Err(CommitError::NoQuorum)
            }
            // This replica is not the leader.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader))) => {
                // Test builds can turn on this deliberate bug, which forwards fenced writes too.
                if sabotage::on(Sabotage::ForwardLoop) {
                    for waiting in &mut pending {
                        waiting.proposal.epoch = None;
                    }
                }
                // Fenced writes are not forwarded. This replica is not the leader, so their epoch
                // is over.
                pending = refuse_fenced(pending);
                if pending.is_empty() {
                    return;
                }
                forward(&route, &leader, &pending).await
            }
            // The entry was dropped from this log, but another replica may have it.
            Err(RaftError::APIError(_) | RaftError::Fatal(_)) => Err(CommitError::Unknown),
        };
        match result {
            // The writes had no effect, and a leader may be elected before the deadline.
            Err(CommitError::NoQuorum) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            // The leader refuses an entry as a whole, but may accept its more urgent writes alone.
            Err(CommitError::Full(why)) => {
                pending = refuse_least_urgent(pending, &route.shared, why);
                if pending.is_empty() {
                    return;
                }
            }
            result => return send_outcomes(pending, result),
        }
    }
}

/// Returns the error `Full` to the callers of the least urgent writes. Returns the other writes.
fn refuse_least_urgent(entry: Vec<Waiting>, shared: &SharedState, why: String) -> Vec<Waiting> {
    let state = shared.state.read().clone();
    let urgency = |waiting: &Waiting| Urgency::of(&waiting.proposal.txn, &state);
    let least = entry.iter().map(urgency).min();
    let (refused, others) = entry
        .into_iter()
        .partition(|waiting| Some(urgency(waiting)) == least);
    send_outcomes(refused, Err(CommitError::Full(why)));
    others
}

/// Sends each waiting writer its own outcome, or the error of the whole entry.
fn send_outcomes(writers: Vec<Waiting>, result: Result<Outcomes, CommitError>) {
    let mut outcomes = result.map(|Outcomes(outcomes)| outcomes.into_iter());
    for waiting in writers {
        let outcome = match &mut outcomes {
            Err(entry_error) => Err(entry_error.clone()),
            // The outcomes are in the order of the writers.
            Ok(outcomes) => match outcomes.next() {
                Some(Ok(committed)) => Ok(committed),
                Some(Err(Refusal::Conflict(key, revision))) => {
                    Err(CommitError::Conflict(key, revision))
                }
                Some(Err(Refusal::Deposed)) => Err(CommitError::Deposed),
                None => Err(CommitError::Unknown),
            },
        };
        // The caller may have stopped waiting.
        let _ = waiting.answer.send(outcome);
    }
}

/// Returns the error `Deposed` to the callers of the fenced writes. Returns the other writes whose
/// callers are still waiting.
fn refuse_fenced(entry: Vec<Waiting>) -> Vec<Waiting> {
    let (fenced, unfenced): (Vec<_>, Vec<_>) = entry
        .into_iter()
        .partition(|waiting| waiting.proposal.epoch.is_some());
    send_outcomes(fenced, Err(CommitError::Deposed));
    unfenced
        .into_iter()
        .filter(|waiting| !waiting.answer.is_closed())
        .collect()
}

/// Forwards unfenced writes to the leader. Once another leader is elected, this function stops
/// waiting for a response, because the wait would hold up later writes. The outcome is then taken
/// from the log.
async fn forward(
    route: &Route,
    leader: &ForwardToLeader<TypeConfig>,
    entry: &[Waiting],
) -> Result<Outcomes, CommitError> {
    let Route {
        raft,
        transport,
        shared,
        ..
    } = route;
    let Some(target) = target(leader) else {
        return Err(CommitError::NoQuorum);
    };
    let Some(leader_epoch) = epoch_of(raft, target.id) else {
        return Err(CommitError::NoQuorum);
    };
    let txns = entry.iter().map(|waiting| waiting.proposal.txn.clone());
    // Fence the batch with the leader's epoch, so that it cannot take effect under a later leader.
    // `send` only builds the batch. `sent` watches for it in the local log.
    let (batch, mut sent) = shared.forwarded.send(leader_epoch, txns);
    let response = tokio::select! {
        biased;
        response = transport.propose(&target, batch) => response,
        // The response is late, but this replica has already applied the batch from its own log.
        outcomes = sent.outcomes_if_late() => Ok(outcomes),
        () = leader_replaced(raft, target.id) => Err(ForwardError::Unknown),
    };
    let outcomes = match response {
        Ok(outcomes) => outcomes,
        // The request had no effect, because the target was not reached or is not the leader.
        Err(ForwardError::NotDelivered) => return Err(CommitError::NoQuorum),
        Err(ForwardError::Full(why)) => return Err(CommitError::Full(why)),
        Err(ForwardError::Unknown) => {
            // Wait for the log to reveal the outcome.
            let applied_epoch = shared.applied_epoch.subscribe();
            sent.settle(applied_epoch, route.leader_within).await?
        }
    };
    match outcomes.0.first() {
        // The whole batch was logged in an epoch other than `leader_epoch`, so none of it took
        // effect. `NoQuorum` makes `propose_entry` retry the writes.
        Some(Err(Refusal::Deposed)) => Err(CommitError::NoQuorum),
        _ => Ok(outcomes),
    }
}

/// The epoch in which `leader` leads, as far as this replica knows.
fn epoch_of(raft: &Raft, leader: u64) -> Option<Epoch> {
    let leader_epoch = raft.server_metrics().borrow_watched().vote.leader_id;
    (leader_epoch.node_id == leader).then_some(Epoch {
        term: leader_epoch.term,
        node: leader_epoch.node_id,
    })
}

/// Returns when this replica knows of a leader that is not `former`.
pub(crate) async fn leader_replaced(raft: &Raft, former: u64) {
    let mut metrics = raft.server_metrics();
    loop {
        let leader = metrics.borrow_watched().current_leader;
        if leader.is_some_and(|leader| leader != former) {
            return;
        }
        if metrics.changed().await.is_err() {
            // Raft has stopped. Every caller has its own deadline.
            std::future::pending::<()>().await;
        }
    }
}

pub(crate) fn target(leader: &ForwardToLeader<TypeConfig>) -> Option<Target> {
    let id = leader.leader_id?;
    Some(Target {
        id,
        address: leader
            .leader_node
            .as_ref()
            .map(|node| node.addr.clone())
            .unwrap_or_default(),
    })
}
