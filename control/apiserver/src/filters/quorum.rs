//! Refuses requests while this server has no quorum, because its state may be arbitrarily stale.

use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_store::Store;

/// Health, metrics and the version describe the server itself, so they are still served.
pub(super) fn require(store: &Store, context: &RequestContext) -> Result<(), ApiError> {
    let of_itself = ["/livez", "/readyz", "/healthz", "/metrics", "/version"];
    if *store.contact().borrow()
        || of_itself
            .iter()
            .any(|own| context.info.path.starts_with(own))
    {
        return Ok(());
    }
    Err(ApiError::unavailable(
        "this server cannot reach a majority of the servers; try another server",
    ))
}
