//! Commits an admitted change, together with the further writes, preconditions and quota charges
//! that admission has collected for it. A `Writer` performs the writes of one user.

use super::{Proposed, Writer, stored};
use crate::admission::{Admission, Operation};
use crate::request::offload;
use crate::request::target::Target;
use caravel_api::{ApiError, Revision};
use caravel_registry::Object;
use caravel_store::{Change, Snapshot, Txn};
use tokio::sync::OwnedMutexGuard;

/// The most attempts to commit one change. Each conflict means that another writer succeeded, so
/// the limit can be high.
const MAX_ATTEMPTS: usize = 64;

pub(super) struct Transaction<'a> {
    writer: &'a Writer<'a>,
    pub admission: Admission<'a>,
    /// The namespace's lock. It is taken after a conflict, so that competing writers retry one at a
    /// time.
    namespace_lock: Option<OwnedMutexGuard<()>>,
    attempts: usize,
}

/// The result of one attempt to commit.
pub(super) enum Commit {
    /// The change was committed at this revision.
    At(Revision),
    /// A concurrent write changed the object to this revision. The revision is 0 if the object no
    /// longer exists.
    ObjectChanged(Revision),
    /// Another object that the write depends on has changed, such as a namespace, an IP allocation
    /// or a quota. The caller must collect admission's changes again, from the newer snapshot.
    DependencyChanged,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(writer: &'a Writer<'a>, admission: Admission<'a>) -> Self {
        Self {
            writer,
            admission,
            namespace_lock: None,
            attempts: 0,
        }
    }

    /// Releases the namespace's lock, so that other writers are not blocked while this request
    /// calls a webhook.
    pub(super) fn unlock_namespace(&mut self) {
        self.namespace_lock = None;
    }

    /// Commits `change` with admission's changes and quota charges. `object` is the decoded form of `change`, for the store's
    /// cache.
    pub(super) async fn commit(
        &mut self,
        change: Change,
        object: Option<Box<dyn Object>>,
    ) -> Result<Commit, ApiError> {
        let (writer, target) = (self.writer, self.admission.target);
        let mut txn = Txn::new()
            .with(change)
            .with_all(self.admission.changes.drain(..));
        if let Some(object) = object {
            txn = stored::with_cached(txn, object);
        }
        let charges = std::mem::take(&mut self.admission.charges);
        let dependency_revision = match writer.propose(txn, charges).await? {
            Proposed::Done(done) => {
                // `change` is the first of the transaction's changes.
                let revision = *done.revisions.first().unwrap_or(&done.revision);
                return Ok(Commit::At(revision));
            }
            Proposed::Conflict(key, revision) if key == target.key() => {
                return Ok(Commit::ObjectChanged(revision));
            }
            Proposed::Conflict(_, revision) => revision,
        };
        self.attempts += 1;
        if self.attempts == MAX_ATTEMPTS {
            return Err(ApiError::stale(&target.resource_type, &target.name));
        }
        if self.namespace_lock.is_none() {
            let lock = writer
                .pipeline
                .namespace_locks
                .get(&target.namespace, Default::default);
            self.namespace_lock = Some(lock.lock_owned().await);
        }
        self.admission.snapshot = writer.snapshot_after_conflict(dependency_revision).await?;
        // The retry repeats the work, so a large write must again wait for a permit to do CPU-heavy
        // work.
        offload::reserve_again().await;
        Ok(Commit::DependencyChanged)
    }
}

impl Writer<'_> {
    pub(crate) fn admission<'a>(
        &'a self,
        snapshot: &Snapshot,
        target: &'a Target,
        operation: Operation,
    ) -> Admission<'a> {
        Admission {
            inputs: &self.pipeline.plugins,
            user: self.user,
            annotations: self.annotations,
            snapshot: snapshot.clone(),
            target,
            operation,
            changes: Vec::new(),
            charges: Vec::new(),
            needs_defaults: false,
            warnings: Vec::new(),
        }
    }
}
