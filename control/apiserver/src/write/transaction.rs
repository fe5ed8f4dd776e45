//! Commits an admitted write. A conflict on what it only relied on (a namespace, an address, a quota) is tried again here.

use super::{Proposed, Writer};
use crate::admission::{Admission, Operation};
use crate::request::target::Target;
use caravel_api::{ApiError, Revision};
use caravel_store::{Change, Snapshot, Txn};
use std::hash::{DefaultHasher, Hash, Hasher};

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
            changes: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// `attempt` gives the change of the object itself, or none if there is nothing to write.
    pub(super) async fn commit(
        &self,
        admission: &mut Admission<'_>,
        attempt: &mut Attempt<'_>,
    ) -> Result<Commit, ApiError> {
        let (target, mut turn) = (admission.target, None);
        for _ in 0..ATTEMPTS {
            admission.changes.clear();
            let Some(own) = attempt(admission)? else {
                return Ok(Commit::Unchanged);
            };
            let found = match self
                .propose(Txn::new().with(own).with_all(admission.changes.drain(..)))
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
                let mut hash = DefaultHasher::new();
                target.namespace.hash(&mut hash);
                let turns = &self.api.turns;
                turn = Some(turns[hash.finish() as usize % turns.len()].lock().await);
            }
            admission.snapshot = self.newer(found).await?;
        }
        Err(ApiError::stale(&target.row, &target.name))
    }
}

type Attempt<'a> = dyn FnMut(&mut Admission<'_>) -> Result<Option<Change>, ApiError> + Send + 'a;

pub(super) enum Commit {
    At(Revision),
    Unchanged,
    /// The object itself is at this revision by now (0: absent).
    Overtaken(Revision),
}
