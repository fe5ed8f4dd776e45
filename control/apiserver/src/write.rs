//! Writes objects of every kind, for the HTTP verbs and for callers in this process. Start reading at [`stages`].
//!
//! A write is computed from one snapshot, and is committed with a precondition on every object that
//! it read. After a conflict, the write runs again on a newer snapshot, a bounded number of times.
//! If it is unknown whether a write was committed, the write gets status 504 and is never retried.

pub(crate) mod autoscaled;
mod delete;
mod encode;
pub(crate) mod in_process;
pub(crate) mod input;
mod request;
mod retry;
mod review;
mod stages;
mod stored;
mod transaction;

pub(crate) use request::{Origin, Request, Verb};
pub(crate) use stages::check_uid;
pub(crate) use stored::Current;

use crate::admission::PluginInputs;
use crate::admission::dynamic::Dynamic;
use crate::connection::holder::Holder;
use crate::connection::keyed::Keyed;
use crate::conversion::Converter;
use crate::quota::datastore_quota::{Author, DatastoreQuota};
use crate::quota::resource_quota::QuotaBatches;
use crate::quota::resource_quota::ledger::Charge;
use crate::request::context::Annotations;
use crate::request::decoding::DecodingBudgets;
use crate::request::options::WriteOptions;
pub(crate) use crate::request::target::Target;
use crate::request::write_queue::WriteQueue;
use crate::request::{freshness, write_queue};
use bytes::Bytes;
use caravel_api::{ApiError, Key, Revision};
use caravel_auth::UserInfo;
use caravel_store::{CommitError, Committed, Epoch, NoQuorum, Snapshot, Store, Txn};
use std::sync::Arc;

pub use delete::{DeleteOptions, Propagation};

/// The inputs of the stages of a write.
pub(crate) struct Pipeline {
    pub store: Store,
    pub converter: Arc<Converter>,
    /// The inputs of the built-in admission plugins.
    pub plugins: PluginInputs,
    /// The dependencies of admission webhooks and policies.
    pub dynamic: Arc<Dynamic>,
    /// Limits the memory for decoding objects.
    pub decoding: Arc<DecodingBudgets>,
    pub datastore_quota: Arc<DatastoreQuota>,
    /// Commits the writes that charge a namespace's ResourceQuotas in batches.
    pub quota_batches: QuotaBatches,
    /// Limits how many large writes are sent to the store at once.
    pub write_queue: WriteQueue,
    /// A lock for each namespace. Writers take the lock after a conflict, for example over a
    /// PodDisruptionBudget, so that they retry one at a time.
    pub namespace_locks: Keyed<String, tokio::sync::Mutex<()>>,
}

/// Performs writes as one user, with one set of options.
#[derive(Clone)]
pub(crate) struct Writer<'a> {
    pub pipeline: &'a Pipeline,
    pub user: &'a UserInfo,
    /// The leader's term, for a write by a controller or the scheduler. Such a write is refused
    /// once another server has become the leader.
    pub epoch: Option<Epoch>,
    pub options: WriteOptions,
    /// Collects the warnings and audit annotations of the API request. It is `None` for a write by
    /// a caller in this process.
    pub annotations: Option<&'a Annotations>,
}

/// The result of a successful write.
#[derive(Clone, Debug)]
pub struct Written {
    /// The object in its storage version, with its resourceVersion; after a deletion, its last
    /// state.
    pub json: Bytes,
    /// The object's name, which may have been generated.
    pub name: String,
    /// The object's revision.
    pub revision: Revision,
    /// Whether the write created the object.
    pub created: bool,
    /// Whether the write removed the object from the store.
    pub deleted: bool,
    /// The warnings for the client.
    pub warnings: Vec<String>,
}

/// The result of proposing a transaction to the store.
pub(crate) enum Proposed {
    Done(Committed),
    /// A precondition failed: this key is at this revision, which is 0 if the key does not exist.
    Conflict(Key, Revision),
}

impl Writer<'_> {
    /// Proposes a transaction, with its `charges` to ResourceQuotas. A dry run only checks whether
    /// the transaction would succeed.
    pub(crate) async fn propose(
        &self,
        txn: Txn,
        charges: Vec<Charge>,
    ) -> Result<Proposed, ApiError> {
        let store = &self.pipeline.store;
        // The author (a controller, a node, a client or this server) determines the write's
        // priority in the datastore's quota.
        let author = Author::of(self.user, self.epoch.is_some(), self.annotations.is_some());
        let quota = &self.pipeline.datastore_quota;
        if self.options.dry_run {
            return Ok(match store.check(&txn) {
                Ok(()) => {
                    quota.reserve(&txn, author, || store.snapshot())?;
                    let revision = store.snapshot().revision();
                    let revisions = vec![revision; txn.changes.len()];
                    Proposed::Done(Committed {
                        revision,
                        revisions,
                    })
                }
                Err(conflict) => Proposed::Conflict(conflict.key, conflict.revision),
            });
        }
        let holder = || Holder::of(self.user, None);
        let size = write_queue::size(&txn);
        let charged = charges.first().map(|charge| &charge.key);
        // A large write waits for two permits. The first keeps one namespace with ResourceQuotas
        // from filling the write queue. The second is a turn in that queue, which is shared fairly
        // among users and namespaces (the *holders*).
        let _batch_permit = self.pipeline.quota_batches.enter(size, charged).await;
        let queue_permit = self.pipeline.write_queue.enter(size, holder).await;
        let reservation = match quota.reserve(&txn, author, || store.snapshot()) {
            Ok(reservation) => reservation,
            // A conflict takes precedence over the quota's refusal, so that a client that creates
            // an existing object still gets AlreadyExists.
            Err(refusal) => {
                let Err(conflict) = store.check(&txn) else {
                    return Err(refusal);
                };
                return Ok(Proposed::Conflict(conflict.key, conflict.revision));
            }
        };
        let outcome = self
            .pipeline
            .quota_batches
            .commit(store, self.epoch, txn, charges)
            .await?;
        if let Ok(committed) = &outcome {
            // The space stays reserved until this server has applied the write.
            reservation.keep_until(committed.revision);
        }
        // The leader acknowledges a write before a follower has applied it. If this server is a
        // follower, a flood of large writes would make it fall ever further behind, and delay all
        // its consistent reads. So a write keeps its queue permit until this server has applied it.
        if queue_permit.is_some()
            && let Ok(committed) = &outcome
        {
            _ = freshness::at_least(store, committed.revision).await;
        }
        match outcome {
            Ok(committed) => Ok(Proposed::Done(committed)),
            Err(CommitError::Conflict(key, revision)) => Ok(Proposed::Conflict(key, revision)),
            Err(CommitError::Unknown) => Err(ApiError::timeout_unknown()),
            Err(CommitError::NoQuorum) => Err(freshness::no_quorum(NoQuorum)),
            Err(CommitError::Busy) => Err(ApiError::too_many_requests(
                "Too many writes are in flight, please try again later.",
                1,
            )),
            Err(CommitError::Full(why)) => Err(ApiError::insufficient_storage(why)),
            Err(error @ CommitError::TooLarge(_)) => Err(ApiError::too_large(error)),
            Err(error @ CommitError::Deposed) => Err(ApiError::unavailable(error.to_string())),
        }
    }

    /// A snapshot that includes the conflicting write at the revision `found`. If `found` is 0, as
    /// after a deletion, the result is a current snapshot.
    pub(crate) async fn snapshot_after_conflict(
        &self,
        found: Revision,
    ) -> Result<Snapshot, ApiError> {
        let store = &self.pipeline.store;
        if found == Revision(0) {
            return freshness::current(store).await;
        }
        freshness::at_least(store, found).await
    }
}
