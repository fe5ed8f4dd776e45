//! The trait through which controllers write: applies one action with the API's verbs, fenced by
//! the leader's epoch.
//!
//! The server implements it on the API server's in-process verbs (strategy, admission, validation,
//! audit). [`crate::fake::FakeExecutor`] writes to an in-memory store.

use async_trait::async_trait;
use caravel_api::{ApiError, Revision};
use caravel_store::Epoch;

use crate::engine::action::Action;

/// The result of a successful action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The revision of the write. The next reconcile of the key waits for it.
    pub revision: Revision,
    /// The object's name, which the server may have generated.
    pub name: String,
}

#[async_trait]
pub trait Executor: Send + Sync + 'static {
    /// Applies `action` as `identity`, a service account in kube-system such as `replicaset-controller`. It is never
    /// called with [`Action::Emit`].
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError>;
}
