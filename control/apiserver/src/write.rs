//! Writes objects of every kind, for the HTTP verbs and for callers in this process. Start reading at [`stages`].
//!
//! A write decides on one snapshot, and commits with a `Check` for everything that it relied on. After a conflict, it runs again on a newer
//! snapshot, a bounded number of times. A write that may have been committed gets status 504, and is never retried.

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
use crate::datastore_quota::{Author, DatastoreQuota};
use crate::request::context::Annotations;
use crate::request::decoding::DecodingBudgets;
use crate::request::options::WriteOptions;
pub(crate) use crate::request::target::Target;
use crate::request::write_queue::WriteQueue;
use crate::request::{freshness, write_queue};
use crate::resource_quota::QuotaBatches;
use crate::resource_quota::ledger::Charge;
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
    pub plugins: PluginInputs,
    pub dynamic: Arc<Dynamic>,
    pub decoding: Arc<DecodingBudgets>,
    pub datastore_quota: Arc<DatastoreQuota>,
    pub quota_batches: QuotaBatches,
    pub write_queue: WriteQueue,
    /// Writers that had a conflict, such as on a disruption budget, take turns here, by namespace.
    pub turns: Keyed<String, tokio::sync::Mutex<()>>,
}

/// Who writes and how.
#[derive(Clone)]
pub(crate) struct Writer<'a> {
    pub pipeline: &'a Pipeline,
    pub user: &'a UserInfo,
    /// A leader's write, refused once its reign is over.
    pub epoch: Option<Epoch>,
    pub options: WriteOptions,
    /// Of the request, if there is one.
    pub annotations: Option<&'a Annotations>,
}

/// What a write left behind.
#[derive(Clone, Debug)]
pub struct Written {
    /// The object in its storage version, with its resourceVersion; for a deletion the last object.
    pub json: Bytes,
    /// Its name, which the server may have made up.
    pub name: String,
    /// Its revision.
    pub revision: Revision,
    /// Whether it is new.
    pub created: bool,
    /// Whether it is gone.
    pub deleted: bool,
    /// What the client should know.
    pub warnings: Vec<String>,
}

/// What became of a proposal.
pub(crate) enum Proposed {
    Done(Committed),
    /// An expectation did not hold: this key is at this revision (0: absent).
    Conflict(Key, Revision),
}

impl Writer<'_> {
    /// Proposes a transaction, or asks whether it would do for a dry run.
    pub(crate) async fn propose(
        &self,
        txn: Txn,
        charges: Vec<Charge>,
    ) -> Result<Proposed, ApiError> {
        let store = &self.pipeline.store;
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
        let _window = self.pipeline.quota_batches.enter(size, charged).await;
        let turn = self.pipeline.write_queue.enter(size, holder).await;
        let reservation = match quota.reserve(&txn, author, || store.snapshot()) {
            Ok(reservation) => reservation,
            // A client that creates an existing object must still get AlreadyExists.
            Err(refusal) => {
                let conflict = store.check(&txn).err().ok_or(refusal)?;
                return Ok(Proposed::Conflict(conflict.key, conflict.revision));
            }
        };
        let outcome = self
            .pipeline
            .quota_batches
            .commit(store, self.epoch, txn, charges)
            .await?;
        if let Ok(committed) = &outcome {
            reservation.keep_until(committed.revision);
        }
        // The leader answers before a follower has applied the write. A flood would leave this one ever further behind, and every
        // consistent read here waits for that.
        if let (Some(_), Ok(committed)) = (&turn, &outcome) {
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

    /// A snapshot on which the next attempt can do better.
    pub(crate) async fn newer(&self, found: Revision) -> Result<Snapshot, ApiError> {
        let store = &self.pipeline.store;
        if found == Revision(0) {
            return freshness::current(store).await;
        }
        freshness::at_least(store, found).await
    }
}
