//! Decides whether a write or a deletion is tried again, and on which snapshot.
//!
//! The first attempt uses this server's local snapshot, which may lag behind the leader. There are
//! two reasons to try again:
//!
//! - The commit found that a concurrent write has changed the object.
//! - The attempt ended without a commit, and the snapshot turns out to be stale. For example, a
//!   client creates a pod through server A, and at once patches it through server B. B has not
//!   applied the create yet, and would respond with 404.

use super::{Target, Writer, Written};
use crate::request::{freshness, offload};
use caravel_api::{ApiError, Revision};
use caravel_store::Snapshot;

/// After this many attempts, the client gets the conflict.
const MAX_ATTEMPTS: usize = 8;
/// The limit on attempts for a write that webhooks or policies review. Such a write is
/// slower, and so conflicts more often. The request's deadline still applies.
const MAX_ATTEMPTS_IF_REVIEWED: usize = 64;

/// The result of one attempt.
pub(super) enum Outcome {
    Written(Written),
    /// A concurrent write changed the object to this revision. 0 means that it was deleted.
    ObjectChanged(Revision),
}

pub(super) struct Retry<'a> {
    writer: &'a Writer<'a>,
    target: &'a Target,
    /// The snapshot for the next attempt.
    pub snapshot: Snapshot,
    has_refreshed: bool,
    attempts: usize,
}

impl<'a> Retry<'a> {
    pub(super) fn new(writer: &'a Writer<'a>, target: &'a Target) -> Self {
        Self {
            writer,
            target,
            snapshot: writer.pipeline.store.snapshot(),
            has_refreshed: false,
            attempts: 0,
        }
    }

    /// Takes the outcome of an attempt. `is_reviewed` says whether webhooks or policies apply to
    /// the write. Returns the result of the write, or `None` if it should be retried on
    /// `self.snapshot`.
    pub(super) async fn finish_or_retry(
        &mut self,
        outcome: Result<Outcome, ApiError>,
        is_reviewed: bool,
    ) -> Result<Option<Written>, ApiError> {
        self.snapshot = match self.refresh_if_unconfirmed(&outcome).await? {
            Some(fresh) => fresh,
            None => match outcome? {
                Outcome::Written(written) => return Ok(Some(written)),
                Outcome::ObjectChanged(revision) => {
                    self.writer.snapshot_after_conflict(revision).await?
                }
            },
        };
        self.attempts += 1;
        let max_attempts = if is_reviewed {
            MAX_ATTEMPTS_IF_REVIEWED
        } else {
            MAX_ATTEMPTS
        };
        if self.attempts >= max_attempts {
            return Err(ApiError::stale(
                &self.target.resource_type,
                &self.target.name,
            ));
        }
        // Large writes need a permit for their CPU time. A retry repeats the work, so it needs a
        // new permit.
        offload::reserve_again().await;
        Ok(None)
    }

    /// Returns a newer snapshot if the outcome may have been caused by a stale snapshot.
    ///
    /// An error or a no-op is *unconfirmed*, because no commit has checked it against the current
    /// state. This replica may lag, so such an attempt is repeated once on a current snapshot. The
    /// second outcome is final, even if there are newer writes.
    async fn refresh_if_unconfirmed(
        &mut self,
        outcome: &Result<Outcome, ApiError>,
    ) -> Result<Option<Snapshot>, ApiError> {
        let revision = self.snapshot.revision();
        let is_unconfirmed = match outcome {
            // A write that produced no new revision was a no-op.
            Ok(Outcome::Written(written)) => !written.created && written.revision <= revision,
            Ok(Outcome::ObjectChanged(_)) => false,
            // Forbidden, NotFound, Conflict and Invalid can all depend on stored objects.
            Err(error) => matches!(error.code, 403 | 404 | 409 | 422),
        };
        if !is_unconfirmed || self.has_refreshed {
            return Ok(None);
        }
        self.has_refreshed = true;
        let fresh = freshness::current(&self.writer.pipeline.store).await?;
        Ok((fresh.revision() > revision).then_some(fresh))
    }
}
