//! Batches transactions into Raft log entries, and returns each writer's result.
//!
//! Waiting transactions share one entry, and so one flush and one round trip; none is delayed to
//! fill a batch. An error distinguishes a write that did not happen from one that may have. The
//! outcome of a write forwarded to an unresponsive leader is first looked up in the log
//! ([`crate::replication::forwarded`]).

use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader, RaftError};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::raft::detector::Detector;
use crate::raft::machine::{Raft, SharedState};
use crate::raft::transport::{ForwardError, Target, Transport};
use crate::raft::{Batch, Command, Outcomes, Proposal, Refusal, TypeConfig};
use crate::sabotage::{self, Sabotage};
use crate::txn::{CommitError, Committed, Epoch};

/// Entries under way at once. While they are, what comes next gathers.
const DEPTH: usize = 3;
/// Between distant servers it would gather for a third of a round trip. So it waits this long at most, up to `MAX_DEPTH` entries.
const GATHER: Duration = Duration::from_millis(10);
const MAX_DEPTH: usize = 32;
/// A write that found no leader looks for one again after this.
const AGAIN: Duration = Duration::from_millis(25);
/// Transactions in one entry.
const TOGETHER: usize = 1024;

/// One transaction that waits for its answer. Holds its share of the limits until then.
pub(crate) struct Waiting {
    pub proposal: Proposal,
    pub cost: usize,
    pub answer: oneshot::Sender<Result<Committed, CommitError>>,
    pub _count: OwnedSemaphorePermit,
    pub _bytes: OwnedSemaphorePermit,
}

/// Where transactions go: into this replica's log if it leads, else to the leader.
#[derive(Clone)]
pub(crate) struct Route {
    pub raft: Raft,
    pub transport: Arc<dyn Transport>,
    pub served: Arc<SharedState>,
    pub detector: Arc<Detector>,
    /// How long a leader is waited for, and then for the log to tell what a silent one did.
    pub leader_within: Duration,
}

/// Takes transactions until nobody can send any.
pub(crate) async fn run(route: Route, entry_bytes: usize, mut queue: mpsc::Receiver<Waiting>) {
    let mut under_way = FuturesUnordered::new();
    let mut taken = Vec::new();
    let mut proposed = Instant::now();
    let mut serial = 0;
    let undecided = &route.served.undecided;
    loop {
        let depth = under_way.len();
        let next = async {
            if depth >= DEPTH {
                sleep_until(proposed + GATHER).await;
            }
            queue.recv_many(&mut taken, TOGETHER).await
        };
        tokio::select! {
            biased;
            Some(()) = under_way.next() => {}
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
                    under_way.push(one_entry(route.clone(), entry).map(decided));
                }
            }
        }
    }
    while under_way.next().await.is_some() {}
}

/// Cuts what was taken into entries of at most `limit` bytes, at least one transaction each.
fn split(taken: &mut Vec<Waiting>, limit: usize) -> Vec<Vec<Waiting>> {
    let mut entries: Vec<Vec<Waiting>> = Vec::new();
    let mut room = 0;
    for waiting in taken.drain(..) {
        // Nobody waits for it any more, so nothing needs to happen.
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

async fn one_entry(route: Route, entry: Vec<Waiting>) {
    let deadline = Instant::now() + route.leader_within;
    let mut left = entry;
    loop {
        // In the log of a leader without a quorum, the outcome would be unknown.
        while !route.detector.has_quorum() && route.raft.is_leader() {
            if Instant::now() >= deadline {
                return answer(left, Err(CommitError::NoQuorum));
            }
            sleep(AGAIN).await;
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
                if sabotage::on(Sabotage::ForwardLoop) {
                    left.iter_mut().for_each(|one| one.proposal.epoch = None);
                }
                // Those under an epoch go nowhere: the epoch is over.
                left = users_only(left);
                if left.is_empty() {
                    return;
                }
                forward(&route, &leader, &left).await
            }
            // Dropped from this log, yet it may be in another's.
            Err(RaftError::APIError(_) | RaftError::Fatal(_)) => Err(CommitError::Unknown),
        };
        match result {
            // Nothing happened; a leader may be found in time.
            Err(CommitError::NoQuorum) if Instant::now() < deadline => sleep(AGAIN).await,
            result => return answer(left, result),
        }
    }
}

fn answer(answers: Vec<Waiting>, result: Result<Outcomes, CommitError>) {
    let mut outcomes = result.map(|Outcomes(outcomes)| outcomes.into_iter());
    for waiting in answers {
        let told = match &mut outcomes {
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
        // Whoever asked may have stopped waiting.
        let _ = waiting.answer.send(told);
    }
}

/// Answers what was proposed under an epoch; what users proposed is left. Nobody waits for what was given up.
fn users_only(entry: Vec<Waiting>) -> Vec<Waiting> {
    let (over, users): (Vec<_>, Vec<_>) = entry
        .into_iter()
        .partition(|waiting| waiting.proposal.epoch.is_some());
    answer(over, Err(CommitError::Deposed));
    users
        .into_iter()
        .filter(|waiting| !waiting.answer.is_closed())
        .collect()
}

/// Users' writes go to whoever leads. Once another leads, nobody waits for one that fell silent: later writes wait behind these.
/// What that one did is then found in the log.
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
        () = succeeded(raft, target.id) => Err(ForwardError::Unknown),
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
        // They came under another reign, all of them: nothing happened.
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
pub(crate) async fn succeeded(raft: &Raft, former: u64) {
    let mut metrics = raft.server_metrics();
    loop {
        let leader = metrics.borrow_watched().current_leader;
        if leader.is_some_and(|leader| leader != former) {
            return;
        }
        if metrics.changed().await.is_err() {
            // Consensus has stopped; whoever waits has a deadline of its own.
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
