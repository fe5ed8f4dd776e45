//! Commits an admitted write. A conflict on what it only relied on (a namespace, an address, a quota) is tried again here.

use super::{Proposed, Writer, stored};
use crate::admission::dynamic::Review;
use crate::admission::{Admission, Operation};
use crate::conversion;
use crate::request::offload;
use crate::request::target::Target;
use caravel_api::{ApiError, Encoded, Revision};
use caravel_registry::Object;
use caravel_store::{Change, Snapshot, Txn};

/// Each lost attempt means that another writer got through, so there may be many.
const ATTEMPTS: usize = 64;

impl Writer<'_> {
    pub(crate) fn admission<'a>(
        &'a self,
        snapshot: &Snapshot,
        target: &'a Target,
        operation: Operation,
    ) -> Admission<'a> {
        Admission {
            api: self.api,
            user: self.user,
            annotations: self.annotations,
            snapshot: snapshot.clone(),
            target,
            operation,
            now: caravel_api::time::now(),
            changes: Vec::new(),
            charges: Vec::new(),
            needs_defaults: false,
            warnings: Vec::new(),
            candidate: None,
        }
    }

    /// `attempt` gives the change of the object itself, or none if there is nothing to write.
    pub(super) async fn commit(
        &self,
        admission: &mut Admission<'_>,
        steps: Steps<'_>,
        attempt: &mut Attempt<'_>,
    ) -> Result<Commit, ApiError> {
        let (target, mut turn) = (admission.target, None);
        let mut validated: Option<Box<dyn Object>> = None;
        let mut converted: Option<(Encoded, Encoded)> = None;
        for _ in 0..ATTEMPTS {
            admission.changes.clear();
            let own = attempt(admission)?;
            // A retry is validated again only if it stores something else, such as another cluster IP.
            if let Some(review) = steps.review
                && let Some(new) = admission.candidate.take()
                && validated
                    .as_deref()
                    .is_none_or(|known| !target.resource().same(known, &*new))
            {
                // Other writers must not wait for a webhook.
                turn = None;
                Box::pin(review.validate(Some(&*new), steps.old)).await?;
                validated = Some(new);
            }
            let Some(mut own) = own else {
                return Ok(Commit::Unchanged);
            };
            if let Change::Put { object, .. } = &mut own
                && steps.converts
            {
                let known = converted
                    .take()
                    .filter(|(from, _)| from.json == object.json);
                let stored = if let Some((_, stored)) = known {
                    stored
                } else {
                    turn = None;
                    let resource_type = &target.resource_type;
                    Box::pin(conversion::for_storage(
                        self.api,
                        resource_type,
                        object.clone(),
                    ))
                    .await?
                };
                converted = Some((std::mem::replace(object, stored.clone()), stored));
            }
            let is_cached = matches!(own, Change::Put { .. }) && stored::is_cacheable(target);
            let mut txn = Txn::new().with(own).with_all(admission.changes.drain(..));
            if let Some(object) = admission.candidate.take().filter(|_| is_cached) {
                txn = stored::with_cached(txn, object);
            }
            let found = match self
                .propose(txn, std::mem::take(&mut admission.charges))
                .await?
            {
                Proposed::Done(done) => {
                    return Ok(Commit::At(
                        done.revisions.first().copied().unwrap_or(done.revision),
                    ));
                }
                Proposed::Conflict(key, found) if key == target.key() => {
                    return Ok(Commit::Overtaken(found));
                }
                Proposed::Conflict(_, found) => found,
            };
            if turn.is_none() {
                let lock = self.api.turns.get(&target.namespace, Default::default);
                turn = Some(lock.lock_owned().await);
            }
            admission.snapshot = self.newer(found).await?;
            offload::reserve_again().await;
        }
        Err(ApiError::stale(&target.resource_type, &target.name))
    }
}

/// The calls to webhooks between an attempt and its proposal.
#[derive(Clone, Copy, Default)]
pub(super) struct Steps<'a> {
    pub review: Option<&'a Review<'a>>,
    pub old: Option<&'a dyn Object>,
    /// Whether a conversion webhook brings the object into its storage version.
    pub converts: bool,
}

type Attempt<'a> = dyn FnMut(&mut Admission<'_>) -> Result<Option<Change>, ApiError> + Send + 'a;

pub(super) enum Commit {
    At(Revision),
    Unchanged,
    /// The object itself is at this revision by now (0: absent).
    Overtaken(Revision),
}
