//! Refuses requests while this server has no quorum, because its state may be arbitrarily stale.

use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_store::Store;

/// Fails with 503 if this server has no quorum. The endpoints for health, metrics and the version
/// describe the server itself, so they are still served.
pub(super) fn require(store: &Store, context: &RequestContext) -> Result<(), ApiError> {
    let local_paths = ["/livez", "/readyz", "/healthz", "/metrics", "/version"];
    if *store.contact().borrow()
        || local_paths
            .iter()
            .any(|prefix| context.info.path.starts_with(prefix))
    {
        return Ok(());
    }
    Err(ApiError::unavailable(
        "this server cannot reach a majority of the servers; try another server",
    ))
}
