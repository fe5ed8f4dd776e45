//! Batches transactions into Raft log entries, and returns each writer's result.
//!
//! Waiting transactions share one entry, and so one flush and one round trip; none is delayed to
//! fill a batch. An error distinguishes a write that did not happen from one that may have. The
//! outcome of a write forwarded to an unresponsive leader is first looked up in the log
//! ([`crate::replication::forwarded`]).
//!
//! An *epoch* is one leader's term. A write that is *fenced* by an epoch takes effect only in that
//! epoch.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader, RaftError};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::objects::txn::{CommitError, Committed, Epoch};
use crate::raft::detector::Detector;
use crate::raft::machine::{Raft, SharedState};
use crate::raft::transport::{ForwardError, Target, Transport};
use crate::raft::{Batch, Command, Outcomes, Proposal, Refusal, TypeConfig};
use crate::sabotage::{self, Sabotage};

/// The usual number of log entries in flight. While that many are, new transactions accumulate for the next entry.
const DEPTH: usize = 3;
/// The longest time that transactions accumulate. After it another entry is sent, as long as fewer
/// than `MAX_DEPTH` are in flight. Without this limit, a write between distant servers would wait
/// for one of the `DEPTH` entries to complete, which takes a third of a round trip.
const GATHER: Duration = Duration::from_millis(10);
const MAX_DEPTH: usize = 32;
/// The pause before a write that found no leader is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// The most transactions in one log entry.
const MAX_BATCH: usize = 1024;

/// A transaction that waits for its result. Its permits count towards the limits on writes in flight until then.
pub(crate) struct Waiting {
    pub proposal: Proposal,
    pub cost: usize,
    pub answer: oneshot::Sender<Result<Committed, CommitError>>,
    pub _count: OwnedSemaphorePermit,
    pub _bytes: OwnedSemaphorePermit,
}

/// The handles needed to propose transactions: to the local log on the leader, or through the transport on a follower.
#[derive(Clone)]
pub(crate) struct Route {
    pub raft: Raft,
    pub transport: Arc<dyn Transport>,
    pub served: Arc<SharedState>,
    pub detector: Arc<Detector>,
    /// How long to wait for a leader, and then for the log to reveal the outcome if that leader does not respond.
    pub leader_within: Duration,
}

/// Batches and proposes transactions until the queue is closed.
pub(crate) async fn run(route: Route, entry_bytes: usize, mut queue: mpsc::Receiver<Waiting>) {
    let mut in_flight = FuturesUnordered::new();
    let mut taken = Vec::new();
    let mut proposed = Instant::now();
    let mut serial = 0;
    // The serial numbers of the entries in flight that have a fenced write. Other tasks can wait
    // for those.
    let undecided = &route.served.undecided;
    loop {
        let depth = in_flight.len();
        let next = async {
            if depth >= DEPTH {
                sleep_until(proposed + GATHER).await;
            }
            queue.recv_many(&mut taken, MAX_BATCH).await
        };
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => {}
            count = next, if depth < MAX_DEPTH => {
                if count == 0 {
                    break;
                }
                proposed = Instant::now();
                for entry in split(&mut taken, entry_bytes) {
                    serial += 1;
                    if entry.iter().any(|waiting| waiting.proposal.epoch.is_some()) {
                        undecided.send_if_modified(|batches| batches.insert(serial));
                    }
                    let decided = move |()| {
                        undecided.send_if_modified(|batches| batches.remove(&serial));
                    };
                    in_flight.push(propose_entry(route.clone(), entry).map(decided));
                }
            }
        }
    }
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
    let mut left = entry;
    loop {
        // Wait for a quorum first. Once the entry is in the log of a leader without one, its outcome is unknown.
        while !route.detector.has_quorum() && route.raft.is_leader() {
            if Instant::now() >= deadline {
                return answer(left, Err(CommitError::NoQuorum));
            }
            sleep(RETRY_PAUSE).await;
        }
        let proposals = left
            .iter()
            .map(|waiting| waiting.proposal.clone())
            .collect();
        let batch = Batch(Arc::new(proposals));
        let result = match route.raft.client_write(Command::Batch(batch)).await {
            Ok(response) => Ok(response.data),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader)))
                if leader.reason == ForwardReason::LeaseExpired =>
            {
                Err(CommitError::NoQuorum)
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader))) => {
                // This deliberate bug exists only in test builds.
                if sabotage::on(Sabotage::ForwardLoop) {
                    left.iter_mut().for_each(|one| one.proposal.epoch = None);
                }
                // Writes that are fenced by an epoch are not forwarded, because that epoch is over.
                left = refuse_fenced(left);
                if left.is_empty() {
                    return;
                }
                forward(&route, &leader, &left).await
            }
            // The entry was dropped from this log, but another replica may have it.
            Err(RaftError::APIError(_) | RaftError::Fatal(_)) => Err(CommitError::Unknown),
        };
        match result {
            // The writes had no effect, and a leader may be elected before the deadline.
            Err(CommitError::NoQuorum) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            result => return answer(left, result),
        }
    }
}

/// Sends each waiting writer its own outcome, or the error of the whole entry.
fn answer(answers: Vec<Waiting>, result: Result<Outcomes, CommitError>) {
    let mut outcomes = result.map(|Outcomes(outcomes)| outcomes.into_iter());
    for waiting in answers {
        let outcome = match &mut outcomes {
            Ok(outcomes) => match outcomes.next() {
                Some(Ok(committed)) => Ok(committed),
                Some(Err(Refusal::Conflict(key, revision))) => {
                    Err(CommitError::Conflict(key, revision))
                }
                Some(Err(Refusal::Deposed)) => Err(CommitError::Deposed),
                None => Err(CommitError::Unknown),
            },
            Err(error) => Err(error.clone()),
        };
        // The caller may have stopped waiting.
        let _ = waiting.answer.send(outcome);
    }
}

/// Fails the writes that are fenced by an epoch with `Deposed`. Returns the other writes whose callers are still
/// waiting.
fn refuse_fenced(entry: Vec<Waiting>) -> Vec<Waiting> {
    let (fenced, unfenced): (Vec<_>, Vec<_>) = entry
        .into_iter()
        .partition(|waiting| waiting.proposal.epoch.is_some());
    answer(fenced, Err(CommitError::Deposed));
    unfenced
        .into_iter()
        .filter(|waiting| !waiting.answer.is_closed())
        .collect()
}

/// Forwards unfenced writes to the leader. Once another leader is elected, it stops waiting for a response, because
/// later writes queue behind these. The outcome is then taken from the log.
async fn forward(
    route: &Route,
    leader: &ForwardToLeader<TypeConfig>,
    entry: &[Waiting],
) -> Result<Outcomes, CommitError> {
    let Route {
        raft,
        transport,
        served,
        ..
    } = route;
    let to = target(leader).and_then(|target| Some((epoch_of(raft, target.id)?, target)));
    let Some((leader_epoch, target)) = to else {
        return Err(CommitError::NoQuorum);
    };
    let txns = entry.iter().map(|waiting| waiting.proposal.txn.clone());
    let (batch, mut sent) = served.forwarded.send(leader_epoch, txns);
    let answer = tokio::select! {
        biased;
        answer = transport.propose(&target, batch) => answer,
        outcomes = sent.judged() => Ok(outcomes),
        () = leader_replaced(raft, target.id) => Err(ForwardError::Unknown),
    };
    let outcomes = match answer {
        Ok(outcomes) => outcomes,
        Err(ForwardError::Nothing) => return Err(CommitError::NoQuorum),
        Err(ForwardError::Full(why)) => return Err(CommitError::Full(why)),
        Err(ForwardError::Unknown) => {
            let applied_under = served.applied_under.subscribe();
            sent.settle(applied_under, route.leader_within).await?
        }
    };
    match outcomes.0.first() {
        // The whole batch was logged in another epoch, so none of it took effect.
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
