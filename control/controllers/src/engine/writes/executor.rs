//! The trait through which controllers write. An executor applies one action, such as a create or a
//! delete. The write carries the leader's *epoch* (its term of office), so the write is refused
//! once another server has become the leader.
//!
//! The server implements the trait by calling the API server in process, with the usual admission,
//! validation and audit. [`crate::fake::FakeExecutor`] writes to an in-memory store.

use async_trait::async_trait;
use caravel_api::{ApiError, Revision};
use caravel_store::Epoch;

use crate::engine::writes::action::Action;

/// The result of a successful action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The revision of the write. The controller does not reconcile the same object again until it
    /// can read this revision.
    pub revision: Revision,
    /// The object's name, which the server may have generated.
    pub name: String,
}

#[async_trait]
pub trait Executor: Send + Sync + 'static {
    /// Applies `action` as `identity`, a service account in kube-system such as
    /// `replicaset-controller`. This method is never called with [`Action::Emit`], which records an
    /// Event.
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError>;
}
