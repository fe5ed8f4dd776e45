//! The reasons why a step of a volume's backup, restore or move fails, and which of them are
//! retried.

use caravel_api::ApiError;
use caravel_backup::{PolicyError, REPOSITORY};
use caravel_store::Undecodable;

#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    /// The named node cannot be reached, for the given reason.
    #[error("waiting for node {0}: {1}")]
    Unreachable(String, String),
    #[error("retrying: {0}")]
    Api(ApiError),
    #[error("the operation was cancelled or replaced")]
    Replaced,
    #[error(transparent)]
    Undecodable(#[from] Undecodable),
    /// The backup settings in the StorageClass's annotations are invalid.
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error("the StorageClass {0:?} has no annotation {REPOSITORY}")]
    NoPolicy(String),
    #[error("the Secret kube-system/{0} must exist and have the key {1}")]
    Secret(String, String),
    /// The job that was sent to the named node has failed, with the given message.
    #[error("node {0}: {1}")]
    Job(String, String),
    /// Like `Job`, but the failure shows that existing backups cannot be restored.
    #[error("node {0}: {1}")]
    Damaged(String, String),
    /// The operation cannot be carried out, for the given reason.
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
    /// Whether the step is retried after this error.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable(..) | Self::Api(_))
    }
}
