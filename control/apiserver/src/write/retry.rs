//! Decides whether an update or a deletion is tried again, and on which snapshot.

use super::{Target, Writer, Written, attempts};
use crate::request::offload;
use caravel_api::{ApiError, Revision};
use caravel_store::Snapshot;

/// What one attempt wrote, or the revision of the write that overtook it.
pub(super) type Attempt = Result<Result<Written, Revision>, ApiError>;

pub(super) struct Retry<'a> {
    writer: &'a Writer<'a>,
    target: &'a Target,
    /// The snapshot for the next attempt.
    pub snapshot: Snapshot,
    has_refreshed: bool,
    attempts_left: usize,
}

impl<'a> Retry<'a> {
    pub(super) fn new(writer: &'a Writer<'a>, target: &'a Target, is_reviewed: bool) -> Self {
        Self {
            writer,
            target,
            snapshot: writer.api.store.snapshot(),
            has_refreshed: false,
            attempts_left: attempts(is_reviewed),
        }
    }

    /// The result of the write, or `None` for another attempt.
    pub(super) async fn after(&mut self, attempt: Attempt) -> Result<Option<Written>, ApiError> {
        let decided = match &attempt {
            Ok(done) => Ok(done.as_ref().ok().map(|written| written.revision)),
            Err(refusal) => Err(refusal.clone()),
        };
        let revision = self.snapshot.revision();
        let fresh = self
            .writer
            .second_look(&mut self.has_refreshed, &decided, revision);
        self.snapshot = match fresh.await? {
            Some(fresh) => fresh,
            None => match attempt? {
                Ok(written) => return Ok(Some(written)),
                Err(found) => self.writer.newer(found).await?,
            },
        };
        self.attempts_left -= 1;
        if self.attempts_left == 0 {
            return Err(ApiError::stale(
                &self.target.resource_type,
                &self.target.name,
            ));
        }
        offload::reserve_again().await;
        Ok(None)
    }
}
