//! The errors of preparing ResourceClaims. Their messages appear in pods' events.

use caravel_node_state::record::RecordError;

use crate::api_error::ApiError;
use crate::socket::RpcError;

#[derive(Debug, thiserror::Error)]
pub enum DraError {
    #[error("ResourceClaim {0:?} not created yet")]
    NotCreated(String),
    #[error("fetch ResourceClaim {claim}: {source}")]
    Fetch { claim: String, source: ApiError },
    #[error("ResourceClaim {claim} {source}")]
    Unusable {
        claim: String,
        source: UnusableClaim,
    },
    #[error(
        "old ResourceClaim with same name {claim} and different UID {uid} still exists (previous pod force-deleted?!)"
    )]
    PredecessorExists { claim: String, uid: String },
    #[error("ResourceClaim {0} is still prepared with other devices for an earlier pod")]
    Reallocated(String),
    #[error("ResourceClaim {0} is not prepared")]
    NotPrepared(String),
    #[error("DRA driver {0} is not registered")]
    NotRegistered(String),
    #[error("{method} failed for ResourceClaim {claim}: {source}")]
    Call {
        method: &'static str,
        claim: String,
        source: Box<DraError>,
    },
    /// The driver's response has no result for the claim.
    #[error("the driver's response omits it")]
    Skipped,
    /// The driver's own message about the claim. At most 900 characters are shown.
    #[error("{0:.900}")]
    Driver(String),
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Record(#[from] RecordError),
}

impl DraError {
    /// Wraps the error with the driver's gRPC method that failed, and the claim's name.
    pub(super) fn during(self, method: &'static str, claim: &str) -> Self {
        Self::Call {
            method,
            claim: claim.to_owned(),
            source: Box::new(self),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum UnusableClaim {
    #[error("was not created for this pod (pod is not owner)")]
    NotOwned,
    #[error("is not allocated")]
    NotAllocated,
    #[error("is not reserved for this pod")]
    NotReserved,
}
