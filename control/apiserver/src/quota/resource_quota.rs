//! Batches the writes that count against a namespace's ResourceQuotas. Each such write raises a
//! quota's `status.used` by its *charge*, so separate transactions would conflict with each other.
//!
//! A batch is one transaction, with one update of each quota. A namespace's batches take turns, and
//! the writes that arrive during one batch form the next. A write that no longer fits into the
//! quota is *deferred*: it gets a conflict, and passes through admission again.
//!
//! ```text
//! batch 1   pod a,        used.pods = 1     b, c and d arrive meanwhile
//! batch 2   pods b and c, used.pods = 3     hard.pods is 3, so d is deferred
//! ```
//!
//! All writers of a batch poll the shared future that commits it, so the batch completes even if
//! some of their clients disconnect.

pub(crate) mod ledger;

use crate::connection::keyed::Keyed;
use crate::request::{offload, write_queue};
use caravel_api::{ApiError, Key, Revision};
use caravel_store::{CommitError, Committed, Epoch, Snapshot, Store, Txn};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use ledger::{Charge, Exclusion, Ledger};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The limits of one batch. A write that alone exceeds either limit gets a batch of its own.
const MAX_CHANGES: usize = 256;
const MAX_BYTES: usize = 256 << 10;
/// A batch can still conflict with the quota controller or another server. After this many
/// attempts, the batch's writes are deferred.
const MAX_ATTEMPTS: usize = 4;
/// How long a server that is a Raft follower waits for its store to apply the previous batch.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

type Outcome = Result<Committed, CommitError>;

/// The batches of all namespaces on this server. A `Keyed` is a map that creates a shared value on
/// demand, and keeps it only while it is in use.
#[derive(Default)]
pub(crate) struct QuotaBatches {
    /// For each namespace, the lock that a batch holds during its turn. It holds the revision that
    /// the next batch must wait for, in order to see the previous batch's `status.used`.
    turns: Keyed<String, tokio::sync::Mutex<Revision>>,
    /// The newest batch for each namespace and epoch. A controller's write carries the Raft term
    /// (epoch) of its leader, and writes of different epochs cannot share a transaction.
    newest: Keyed<(String, Option<Epoch>), Mutex<Weak<Batch>>>,
    /// For each namespace, a semaphore that limits the total bytes of its large writes in progress.
    large_write_budgets: Keyed<String, Semaphore>,
}

struct Batch {
    /// The writes that have joined so far. `None` once the batch's turn has begun.
    waiting: Arc<Mutex<Option<Waiting>>>,
    /// Commits the batch. It yields the revision at which deferred writes are admitted again.
    done: Shared<BoxFuture<'static, Result<Revision, ApiError>>>,
}

#[derive(Default)]
struct Waiting {
    /// A write that is cancelled while it waits is not committed.
    writes: Vec<Weak<Write>>,
    changes: usize,
    bytes: usize,
}

struct Write {
    txn: Txn,
    charges: Vec<Charge>,
    /// The result of the write. It stays empty if the write is deferred.
    outcome: OnceLock<Outcome>,
}

impl QuotaBatches {
    /// Waits until a large write may join a batch. A namespace may have two batches' worth of large
    /// writes in progress. Further writes wait in this method, so that they do not occupy the write
    /// queue that all namespaces share. `quota` is the key of a quota that the write charges, if
    /// there is one.
    pub(crate) async fn enter(
        &self,
        size: usize,
        quota: Option<&Key>,
    ) -> Option<OwnedSemaphorePermit> {
        let quota = quota?;
        // A write counts as large here from the size `MEDIUM`.
        if size < write_queue::MEDIUM {
            return None;
        }
        let namespace = quota.object().namespace;
        let budget = self
            .large_write_budgets
            .get(&namespace, || Semaphore::new(2 * MAX_BYTES));
        budget
            .acquire_many_owned(size.min(MAX_BYTES) as u32)
            .await
            .ok()
    }

    /// Commits `txn` with its charges, in three steps:
    ///
    /// 1. The write joins the namespace's newest batch, or starts a new batch.
    /// 2. It awaits the batch's future `done`, which stores the `outcome` of each decided write.
    /// 3. If the write has no outcome, it was deferred, and gets a conflict on its first quota.
    ///
    /// A write without charges needs no batch, and is proposed at once.
    pub(crate) async fn commit(
        &self,
        store: &Store,
        epoch: Option<Epoch>,
        txn: Txn,
        charges: Vec<Charge>,
    ) -> Result<Outcome, ApiError> {
        let Some(quota) = charges.first().map(|charge| charge.key.clone()) else {
            return Ok(propose(store, epoch, txn).await);
        };
        let write = Arc::new(Write {
            txn,
            charges,
            outcome: OnceLock::new(),
        });
        let namespace = quota.object().namespace;
        let turn = self.turns.get(&namespace, Default::default);
        let newest = self.newest.get(&(namespace, epoch), Default::default);
        let batch = join_or_start(&newest, &write, || Batch::new(store.clone(), epoch, turn));
        let revision = batch.done.clone().await?;
        match write.outcome.get() {
            Some(outcome) => Ok(outcome.clone()),
            None => {
                let deferred = CommitError::Conflict(quota, revision);
                Ok(Err(deferred))
            }
        }
    }
}

/// Adds `write` to the `newest` batch, or to a new one if that batch is full or has begun its turn.
fn join_or_start(
    newest: &Mutex<Weak<Batch>>,
    write: &Arc<Write>,
    new_batch: impl FnOnce() -> Batch,
) -> Arc<Batch> {
    let mut newest = newest.lock();
    if let Some(batch) = newest.upgrade() {
        let has_joined = batch.join(write);
        if has_joined {
            return batch;
        }
    }
    let batch = Arc::new(new_batch());
    // An empty batch accepts any write.
    batch.join(write);
    *newest = Arc::downgrade(&batch);
    batch
}

impl Batch {
    /// Creates an empty batch. Its future `done` takes these steps once a writer polls it:
    ///
    /// 1. It waits for its turn, and then closes the batch to further writes.
    /// 2. It waits for a snapshot that includes the previous batch.
    /// 3. `merge` builds one transaction from the writes that fit, and `propose` commits it.
    /// 4. After a conflict it repeats from step 2. Otherwise `distribute` stores the outcomes.
    fn new(store: Store, epoch: Option<Epoch>, turn: Arc<tokio::sync::Mutex<Revision>>) -> Self {
        let waiting = Arc::new(Mutex::new(Some(Waiting::default())));
        let waiting_at_turn = waiting.clone();
        let done = async move {
            let mut min_revision = turn.lock().await;
            // Taking the writes leaves `None`, which closes the batch.
            let writes = waiting_at_turn.lock().take().unwrap_or_default().writes;
            for _ in 0..MAX_ATTEMPTS {
                let snapshot = store
                    .at_least(*min_revision, Instant::now() + CATCH_UP_TIMEOUT)
                    .await;
                let snapshot =
                    snapshot.map_err(|error| ApiError::too_new(error.asked, error.current))?;
                *min_revision = snapshot.revision();
                let (txn, accepted) = merge(&snapshot, &writes)?;
                if accepted.is_empty() {
                    // Every write was deferred, was cancelled, or has a conflict of its own.
                    break;
                }
                match propose(&store, epoch, txn).await {
                    // Retry at the revision of the conflicting write. A deletion reports no
                    // revision, so advance by at least one.
                    Err(CommitError::Conflict(_, found)) => {
                        *min_revision = found.max(Revision(min_revision.0 + 1))
                    }
                    // A success, or any other error, is the result of all accepted writes.
                    outcome => {
                        if let Ok(committed) = &outcome {
                            *min_revision = committed.revision;
                        }
                        distribute(&outcome, &accepted);
                        break;
                    }
                }
            }
            Ok(*min_revision)
        };
        Self {
            waiting,
            done: done.boxed().shared(),
        }
    }

    /// Adds a write, unless the batch is full or has begun. Returns whether it was added.
    fn join(&self, write: &Arc<Write>) -> bool {
        let mut waiting = self.waiting.lock();
        let Some(waiting) = waiting.as_mut() else {
            return false;
        };
        // A write that does not fit is counted too, so a full batch also refuses all later writes.
        waiting.changes += write.txn.changes.len() + write.charges.len();
        waiting.bytes += write_queue::size(&write.txn);
        let has_room = waiting.writes.is_empty()
            || (waiting.changes <= MAX_CHANGES && waiting.bytes <= MAX_BYTES);
        if has_room {
            waiting.writes.push(Arc::downgrade(write));
        }
        has_room
    }
}

/// Merges the writes that can be committed together into one transaction. Returns the transaction
/// and the writes in it. The transaction has the writes' changes in order, and then one update of
/// each quota.
fn merge(snapshot: &Snapshot, writes: &[Weak<Write>]) -> Result<(Txn, Vec<Arc<Write>>), ApiError> {
    let undecided = writes
        .iter()
        .filter_map(Weak::upgrade)
        .filter(|write| write.outcome.get().is_none());
    let mut writes = Vec::from_iter(undecided);
    let quotas = writes
        .iter()
        .flat_map(|write| &write.charges)
        .filter_map(|charge| snapshot.entry(&charge.key));
    let cost = quotas.map(|quota| quota.json.len()).sum();
    // Decoding large quotas is slow, so `run_now` runs it as blocking work if `cost` is high.
    let updates = offload::run_now(cost, || {
        // The ledger sums the charges of the accepted writes, and produces the quotas' updates.
        let mut ledger = Ledger::new(snapshot);
        writes.retain(
            |write| match ledger.add(&write.txn.changes, &write.charges) {
                Ok(()) => true,
                // The write keeps its empty outcome, which marks it as deferred.
                Err(Exclusion::Deferred) => false,
                // The write's own precondition has failed, which is its final outcome.
                Err(Exclusion::Conflict(key, found)) => {
                    write
                        .outcome
                        .get_or_init(|| Err(CommitError::Conflict(key, found)));
                    false
                }
            },
        );
        ledger.into_changes()
    })?;
    let txn = writes
        .iter()
        .map(|write| write.txn.clone())
        .reduce(Txn::followed_by);
    Ok((txn.unwrap_or_default().with_all(updates), writes))
}

/// Gives each write the revisions of its own changes. A commit reports one revision for each
/// change, in the transaction's order, so each write takes the next ones. An error is copied to
/// every write.
fn distribute(outcome: &Outcome, writes: &[Arc<Write>]) {
    let mut revisions = outcome
        .iter()
        .flat_map(|committed| &committed.revisions)
        .copied();
    for write in writes {
        let own = match outcome {
            Ok(committed) => Ok(Committed {
                revision: committed.revision,
                revisions: revisions.by_ref().take(write.txn.changes.len()).collect(),
            }),
            Err(error) => Err(error.clone()),
        };
        write.outcome.get_or_init(|| own);
    }
}

async fn propose(store: &Store, epoch: Option<Epoch>, txn: Txn) -> Outcome {
    match epoch {
        Some(epoch) => store.commit_under(epoch, txn).await,
        None => store.commit(txn).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_write_waits_only_for_large_writes_in_the_same_namespace() {
        let batches = QuotaBatches::default();
        let enter = |size, namespace: &str| {
            let quota = Key::from(format!("/registry/core/resourcequotas/{namespace}/q"));
            batches.enter(size, Some(&quota)).now_or_never()
        };
        let admitted = Vec::from_iter((0..16).filter_map(|_| enter(1 << 20, "greedy")));
        // Each large write counts as at most one batch, and the budget holds two batches.
        assert_eq!(admitted.len(), 2);
        assert!(enter(1 << 10, "greedy").is_some());
        assert!(enter(1 << 20, "other").is_some());
    }
}
