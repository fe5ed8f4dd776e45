//! Finds the address of a node by its name, and reports a node that cannot be reached.

use super::kubelet::{self, KubeletError};
use crate::server::ApiServer;
use caravel_api::{ApiError, Kind, ObjectName};
use k8s_openapi::api::core::v1::Node;

pub(crate) fn node(api: &ApiServer, name: &str) -> Result<caravel_tunnel::Node, ApiError> {
    let found = api
        .store
        .snapshot()
        .get::<Node>(&ObjectName::cluster(name))
        .map_err(ApiError::internal)?;
    let found = found.ok_or_else(|| ApiError::not_found(Node::resource_type(), name))?;
    kubelet::target(&found).map_err(unreachable)
}

/// Upstream's text before the cause, which `caravel doctor` looks for.
pub const DIAL_ERROR: &str = "error dialing backend: ";

pub(crate) fn unreachable(error: KubeletError) -> ApiError {
    match error {
        error @ KubeletError::NoAddress => ApiError::bad_request(error.to_string()),
        error => ApiError::internal(format!("{DIAL_ERROR}{error}")),
    }
}
