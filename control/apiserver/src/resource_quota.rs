//! Commits the writes that charge a namespace's ResourceQuotas in batches, so that they do not conflict with each other.
//!
//! One batch of a namespace is in Raft at a time, and the writes that arrive meanwhile form the next. A batch is one transaction,
//! with one update of each quota. All its writers poll it, so none depends on another's client staying connected.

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

/// Of one batch. A write that exceeds either is alone in its batch.
const MAX_CHANGES: usize = 256;
const MAX_BYTES: usize = 256 << 10;
/// A batch can still conflict with the quota controller or another server. After so many attempts, its writes start over.
const ATTEMPTS: usize = 4;
/// How long a follower waits to apply the previous batch.
const CATCH_UP: Duration = Duration::from_secs(3);

type Outcome = Result<Committed, CommitError>;

#[derive(Default)]
pub(crate) struct QuotaBatches {
    /// Held by a namespace's batch in flight. It has the latest revision that a batch has committed or conflicted with.
    turns: Keyed<String, tokio::sync::Mutex<Revision>>,
    /// The newest batch. The writes of controllers and of clients are apart, since a transaction has one epoch.
    newest: Keyed<(String, Option<Epoch>), Mutex<Weak<Batch>>>,
    /// The bytes of large writes that a namespace may have in batches.
    windows: Keyed<String, Semaphore>,
}

struct Batch {
    /// `None` once its turn has come.
    waiting: Arc<Mutex<Option<Waiting>>>,
    /// Gives the revision on which its deferred writes are admitted again.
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
    /// Stays empty if the write is deferred.
    outcome: OnceLock<Outcome>,
}

impl QuotaBatches {
    /// Admits two batches of a namespace's large writes. The others wait here, so that they hold no permit of the write queue.
    pub(crate) async fn enter(
        &self,
        size: usize,
        quota: Option<&Key>,
    ) -> Option<OwnedSemaphorePermit> {
        let namespace = quota
            .filter(|_| size >= write_queue::MEDIUM)?
            .object()
            .namespace;
        let window = self
            .windows
            .get(&namespace, || Semaphore::new(2 * MAX_BYTES));
        window
            .acquire_many_owned(size.min(MAX_BYTES) as u32)
            .await
            .ok()
    }

    /// Commits `txn` with its charges, if it has any. One that no longer fits its quotas gets a conflict on the first of them.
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
        let batch = {
            let mut newest = newest.lock();
            newest
                .upgrade()
                .filter(|batch| batch.join(&write))
                .unwrap_or_else(|| {
                    let batch = Arc::new(Batch::new(store.clone(), epoch, turn));
                    batch.join(&write);
                    *newest = Arc::downgrade(&batch);
                    batch
                })
        };
        let revision = batch.done.clone().await?;
        Ok(write
            .outcome
            .get()
            .cloned()
            .unwrap_or(Err(CommitError::Conflict(quota, revision))))
    }
}

impl Batch {
    fn new(store: Store, epoch: Option<Epoch>, turn: Arc<tokio::sync::Mutex<Revision>>) -> Self {
        let waiting = Arc::new(Mutex::new(Some(Waiting::default())));
        let own = waiting.clone();
        let done = async move {
            let mut latest = turn.lock().await;
            let writes = own.lock().take().unwrap_or_default().writes;
            for _ in 0..ATTEMPTS {
                let snapshot = store.at_least(*latest, Instant::now() + CATCH_UP).await;
                let snapshot =
                    snapshot.map_err(|error| ApiError::too_new(error.asked, error.current))?;
                *latest = snapshot.revision();
                let (txn, accepted) = merge(&snapshot, &writes)?;
                if accepted.is_empty() {
                    break;
                }
                match propose(&store, epoch, txn).await {
                    // The revision of a deletion is unknown, but it is later than the snapshot.
                    Err(CommitError::Conflict(_, found)) => {
                        *latest = found.max(Revision(latest.0 + 1))
                    }
                    outcome => {
                        *latest = outcome
                            .as_ref()
                            .map_or(*latest, |committed| committed.revision);
                        distribute(&outcome, &accepted);
                        break;
                    }
                }
            }
            Ok(*latest)
        };
        Self {
            waiting,
            done: done.boxed().shared(),
        }
    }

    /// Returns whether the batch took the write.
    fn join(&self, write: &Arc<Write>) -> bool {
        let mut waiting = self.waiting.lock();
        let Some(waiting) = waiting.as_mut() else {
            return false;
        };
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

/// The transaction of the writes that can be committed together, and those writes.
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
    let updates = offload::run_now(cost, || {
        let mut ledger = Ledger::new(snapshot);
        writes.retain(
            |write| match ledger.add(&write.txn.changes, &write.charges) {
                Ok(()) => true,
                Err(Exclusion::Deferred) => false,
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

/// Gives each write the revisions of its own changes.
fn distribute(outcome: &Outcome, writes: &[Arc<Write>]) {
    let mut revisions = outcome
        .iter()
        .flat_map(|committed| &committed.revisions)
        .copied();
    for write in writes {
        let own = outcome
            .as_ref()
            .map_err(Clone::clone)
            .map(|committed| Committed {
                revision: committed.revision,
                revisions: revisions.by_ref().take(write.txn.changes.len()).collect(),
            });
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
    fn large_writes_wait_in_their_own_namespace() {
        let batches = QuotaBatches::default();
        let enter = |size, namespace: &str| {
            let quota = Key::from(format!("/registry/core/resourcequotas/{namespace}/q"));
            batches.enter(size, Some(&quota)).now_or_never()
        };
        let admitted = Vec::from_iter((0..16).filter_map(|_| enter(1 << 20, "greedy")));
        assert_eq!(admitted.len(), 2);
        assert!(enter(1 << 10, "greedy").is_some());
        assert!(enter(1 << 20, "other").is_some());
    }
}
