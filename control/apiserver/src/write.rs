//! The recipes of writing, once for every kind: create, change, delete. HTTP verbs and in-process callers both end here.
//!
//! Each recipe decides on one snapshot and commits with everything it relied on as a `Check`; a conflict runs it again on a
//! newer snapshot, a bounded number of times. Admission runs once for an object, not for each attempt.
//! A refusal, or that nothing needs to be written, stands only if it was decided on a
//! snapshot that is current: a replica that lags decides again on a fresh one. "May have committed" is 504 and never retried. Upstream: apiserver/pkg/registry/generic/registry/store.go.

pub(crate) mod autoscaled;
mod create;
mod delete;
mod encode;
pub(crate) mod input;
pub(crate) mod internal;
pub(crate) mod offline;
mod retry;
mod review;
pub(crate) mod service_range;
mod stored;
mod transaction;
mod update;
mod zero_values;

pub(crate) use stored::Current;
pub(crate) use update::{Edited, Part};

use crate::datastore_quota::Author;
use crate::request::context::Annotations;
use crate::request::holder::Holder;
use crate::request::options::WriteOptions;
pub(crate) use crate::request::target::Target;
use crate::request::{freshness, write_queue};
use crate::resource_quota::ledger::Charge;
use crate::server::ApiServer;
use bytes::Bytes;
use caravel_api::{ApiError, Key, ObjectMetaExt, Revision};
use caravel_auth::UserInfo;
use caravel_store::{CommitError, Committed, Epoch, NoQuorum, Snapshot, Txn};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub use delete::{DeleteOptions, Propagation};

/// How often a recipe runs before the conflict is the client's.
pub(crate) const ATTEMPTS: usize = 8;

/// An attempt that waits for webhooks conflicts more often, so it gets more. The request's deadline still applies.
fn attempts(is_reviewed: bool) -> usize {
    if is_reviewed { 8 * ATTEMPTS } else { ATTEMPTS }
}

/// Who writes and how.
#[derive(Clone)]
pub(crate) struct Writer<'a> {
    pub api: &'a ApiServer,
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
        let store = &self.api.store;
        let author = Author::of(self.user, self.epoch.is_some(), self.annotations.is_some());
        let quota = &self.api.datastore_quota;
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
        let _window = self.api.quota_batches.enter(size, charged).await;
        let turn = self.api.write_queue.enter(size, holder).await;
        let reservation = match quota.reserve(&txn, author, || store.snapshot()) {
            Ok(reservation) => reservation,
            // A client that creates an existing object must still get AlreadyExists.
            Err(refusal) => {
                let conflict = store.check(&txn).err().ok_or(refusal)?;
                return Ok(Proposed::Conflict(conflict.key, conflict.revision));
            }
        };
        let outcome = self
            .api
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

    /// A snapshot on which to decide again, if what was decided on an old one may be wrong. Once only: what is decided on a
    /// snapshot that is fresh for this request stands, however much is written meanwhile.
    pub(crate) async fn second_look(
        &self,
        looked: &mut bool,
        decided: &Result<Option<Revision>, ApiError>,
        on: Revision,
    ) -> Result<Option<Snapshot>, ApiError> {
        let doubtful = match decided {
            // Found as it shall be: nothing was written.
            Ok(written) => written.is_some_and(|revision| revision <= on),
            Err(refusal) => matches!(refusal.code, 403 | 404 | 409 | 422),
        };
        if !doubtful || std::mem::replace(looked, true) {
            return Ok(None);
        }
        let fresh = freshness::current(&self.api.store).await?;
        Ok((fresh.revision() > on).then_some(fresh))
    }

    /// A snapshot on which the next attempt can do better.
    pub(crate) async fn newer(&self, found: Revision) -> Result<Snapshot, ApiError> {
        let store = &self.api.store;
        if found == Revision(0) {
            return freshness::current(store).await;
        }
        freshness::at_least(store, found).await
    }
}

/// Puts an object where the request says. One that names another namespace is refused; one of the whole cluster has none,
/// whatever its writer put there, as charts do. Upstream: registry/rest/meta.go (`EnsureObjectNamespaceMatchesRequestNamespace`).
fn place(meta: &mut ObjectMeta, target: &Target) -> Result<(), ApiError> {
    let given = meta.namespace();
    if !given.is_empty() && !target.namespace.is_empty() && given != target.namespace {
        return Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    meta.namespace = (!target.namespace.is_empty()).then(|| target.namespace.clone());
    Ok(())
}
