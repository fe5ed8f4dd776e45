//! The reasons why a step of a volume's backup, restore or move fails, and which of them are
//! retried.

use caravel_api::ApiError;
use caravel_backup::{PolicyError, REPOSITORY};
use caravel_store::Undecodable;

#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    #[error("waiting for node {0}: {1}")]
    Unreachable(String, String),
    #[error("retrying: {0}")]
    Api(ApiError),
    #[error("the operation was cancelled or replaced")]
    Replaced,
    #[error(transparent)]
    Undecodable(#[from] Undecodable),
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("the StorageClass {0:?} has no annotation {REPOSITORY}")]
    NoPolicy(String),
    #[error("the Secret kube-system/{0} must exist and have the key {1}")]
    Secret(String, String),
    /// The work that was sent to a node has failed there.
    #[error("node {0}: {1}")]
    Job(String, String),
    /// A failure which shows that existing backups cannot be restored.
    #[error("node {0}: {1}")]
    Damaged(String, String),
    #[error("{0}")]
    Refused(&'static str),
    #[error("the node sent an invalid result")]
    Protocol,
}

impl From<ApiError> for StepError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl StepError {
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable(..) | Self::Api(_))
    }
}
