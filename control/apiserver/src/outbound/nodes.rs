//! Looks up a node's address by its name, and builds the error for a node that cannot be reached.

use super::kubelet::{self, KubeletError};
use caravel_api::{ApiError, Kind, ObjectName};
use caravel_store::Store;
use caravel_tunnel::Dialer;
use k8s_openapi::api::core::v1::Node;

/// Finds and dials nodes.
#[derive(Clone)]
pub(crate) struct Nodes {
    pub store: Store,
    pub dialer: Dialer,
}

impl Nodes {
    pub(crate) fn address(&self, name: &str) -> Result<caravel_tunnel::Node, ApiError> {
        let found = self
            .store
            .snapshot()
            .get::<Node>(&ObjectName::cluster(name))
            .map_err(ApiError::internal)?;
        let found = found.ok_or_else(|| ApiError::not_found(Node::resource_type(), name))?;
        kubelet::target(&found).map_err(unreachable)
    }
}

/// Upstream's prefix for a failed connection to a node. `caravel doctor` searches errors for it.
pub const DIAL_ERROR: &str = "error dialing backend: ";

pub(crate) fn unreachable(error: KubeletError) -> ApiError {
    match error {
        error @ KubeletError::NoAddress => ApiError::bad_request(error.to_string()),
        error => ApiError::internal(format!("{DIAL_ERROR}{error}")),
    }
}
