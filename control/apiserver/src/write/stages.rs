//! The stages of a create, an update, a patch and an apply. [`Writer::attempt`] lists them, and
//! `stages/` has their code. A `Writer` performs writes as one user.
//!
//! There are two nested retry loops:
//!
//! - If the object itself has changed concurrently, [`Writer::write`] repeats the whole attempt.
//! - If only another object has changed, such as a quota, `attempt` repeats just its last stages.
//!
//! In Kubernetes, the stages up to mutating admission are in
//! `endpoints/handlers/{create,update,patch}.go`, and the later ones in
//! `registry/generic/registry/store.go`.

mod commit;
mod encode;
mod load;
mod mutate;
mod patch;
mod prepare;
mod track_fields;
mod validate;

use std::borrow::Cow;

use bytes::Bytes;
use caravel_api::{ApiError, Revision};
use caravel_registry::Object;
use caravel_store::Snapshot;
use jiff::Timestamp;

pub(crate) use self::patch::check_uid;
use super::request::{Edit, Origin, Request, Verb};
use super::retry::{Outcome, Retry};
use super::stored::Stored;
use super::transaction::Transaction;
use super::{Target, Writer, Written};
use crate::admission::dynamic::Review;
use crate::admission::{Admission, Operation};

/// How many times a create is retried because its name is taken. After that, the client gets
/// `AlreadyExists`.
const MAX_COLLISIONS: usize = 6;

/// One attempt to write an object, on one version of the old object.
struct Write<'a> {
    writer: &'a Writer<'a>,
    /// The object's kind, namespace and name. The name can change during a create, because it may
    /// be generated, or be set by a webhook.
    target: Cow<'a, Target>,
    /// The webhooks and policies, if any of them has a rule that matches this write.
    review: Option<&'a Review<'a>>,
    snapshot: Snapshot,
    /// The old object. It is `None` in a create.
    stored: Option<Stored>,
    /// A copy of the old object that spells equal quantities as the new object does, such as `1Gi`
    /// for `1073741824`, so that the two compare with `==`. It is `None` if no copy is needed.
    respelled: Option<Box<dyn Object>>,
    origin: Origin,
    /// The new object's managedFields. They are kept as JSON, because only webhooks need them decoded.
    managed_fields: Bytes,
    /// As in Kubernetes, a create with a resourceVersion is refused only after admission.
    create_has_resource_version: bool,
    warnings: Vec<String>,
    now: Timestamp,
}

/// The state that is kept between the attempts of one write: the applicable webhooks and policies,
/// and the generated name and UID, so that webhooks see the same object in each attempt.
#[derive(Default)]
struct Shared<'a> {
    /// The latest attempt's operation, with the webhooks and policies for that operation if there
    /// are any. It is `None` until the first attempt has looked them up.
    review: Option<(Operation, Option<Box<Review<'a>>>)>,
    identity: prepare::Identity,
    /// The number of creates that have failed because the name was taken.
    collisions: usize,
}

impl<'w> Writer<'w> {
    /// Stores the object that `edit` returns. If a concurrent write changes the object first,
    /// `edit` runs again on the newer object.
    pub(crate) async fn write(
        &self,
        request: Request<'_>,
        edit: &mut Edit<'_>,
    ) -> Result<Written, ApiError> {
        let mut shared = Shared::default();
        let mut retry = Retry::new(self, request.target);
        loop {
            let outcome = match self
                .attempt(request, edit, &mut shared, &retry.snapshot)
                .await
            {
                Err(error)
                    if error.is_already_exists() && shared.retry_after_collision(request) =>
                {
                    // Retry as if a concurrent write had come first.
                    Ok(Outcome::ObjectChanged(Revision(0)))
                }
                // AlreadyExists is final, so `retry` need not check it on a newer snapshot.
                Err(error) if error.is_already_exists() => return Err(error),
                outcome => outcome,
            };
            let is_reviewed = shared
                .review
                .as_ref()
                .is_some_and(|(_, review)| review.is_some());
            if let Some(written) = retry.finish_or_retry(outcome, is_reviewed).await? {
                return Ok(written);
            }
        }
    }

    /// Runs the stages once, on the old object in `snapshot`. Each call on `write` is one stage.
    async fn attempt(
        &self,
        request: Request<'_>,
        edit: &mut Edit<'_>,
        shared: &mut Shared<'w>,
        snapshot: &Snapshot,
    ) -> Result<Outcome, ApiError> {
        let mut write = Write::load(self, request, &mut shared.review, snapshot).await?;
        // In a create or a PUT, the edit returns the request's object. Upstream: `UpdatedObject`.
        let mut new = write.patch(request.verb, edit)?;
        write.apply_defaults(&mut *new);
        // This stage updates managedFields, and sets `write.respelled`.
        write.track_fields(&mut new)?;
        // Mutating admission runs first. The kind's strategy then resets the fields that the writer
        // may not set, and a new object gets its UID.
        write.mutate(&mut new, &mut shared.identity).await?;
        write.prepare(&mut *new, &mut shared.identity);

        // These stages run again after a conflict on another object that the write relies on, such
        // as a quota or an IP address that the write allocates.
        let mut transaction = Transaction::new(self, write.admission());
        let mut results = commit::WebhookResults::default();
        loop {
            // `allocate` fills in values such as a cluster IP. If a retry may have to choose other
            // values, it returns a copy of the object without them.
            let unallocated = write.allocate(&mut transaction, &mut *new)?;
            write
                .validate(&mut transaction, &mut *new, &mut results)
                .await?;
            // Add the quota usage and the preconditions to the transaction.
            write.reserve(&mut transaction, &mut *new)?;
            let encoded = write.encode(&transaction, &*new)?;
            new = match write
                .commit(&mut transaction, new, encoded, &mut results)
                .await?
            {
                commit::CommitResult::Done(outcome) => return Ok(outcome),
                commit::CommitResult::DependencyChanged(new) => unallocated.unwrap_or(new),
            };
        }
    }
}

impl Shared<'_> {
    /// Counts a create whose name was taken, and returns whether to retry it. A create with
    /// `generateName` is retried with another name. An update or a patch that was creating a
    /// missing object is retried as an update of the object that has appeared.
    fn retry_after_collision(&mut self, request: Request<'_>) -> bool {
        self.collisions += 1;
        let was_creating = matches!(self.review, Some((Operation::Create, _)));
        if !was_creating || self.collisions > MAX_COLLISIONS {
            return false;
        }
        let had_generated_name = self.identity.forget_generated_name();
        let can_become_update = !matches!(request.verb, Verb::Create);
        had_generated_name || can_become_update
    }
}

impl Write<'_> {
    /// The old object, as the kind's strategy and the admission plugins see it.
    fn old(&self) -> Option<&dyn Object> {
        let stored = self.stored.as_ref().map(|stored| &*stored.object);
        self.respelled.as_deref().or(stored)
    }

    fn admission(&self) -> Admission<'_> {
        let operation = self.old().map_or(Operation::Create, |_| Operation::Update);
        self.writer
            .admission(&self.snapshot, &self.target, operation)
    }
}
