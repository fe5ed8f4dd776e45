//! How new the state is that a request is answered from, and the errors of one that is not new enough.
//!
//! `current` shows every write acknowledged before, whichever server is asked; `at_least` waits a little for a revision;
//! `exactly` shows a kind as it was. Upstream: apiserver/pkg/storage/cacher (`waitUntilFreshAndBlock`, 3 s).

use crate::request::offload;
use crate::server::ApiServer;
use caravel_api::{ApiError, ResourceType, Revision};
use caravel_store::{Gone, NoQuorum, Snapshot, Store};
use std::time::Duration;
use tokio::time::Instant;

const CATCH_UP: Duration = Duration::from_secs(3);

/// # Errors
/// 503 while no leader can be found.
pub(crate) async fn current(store: &Store) -> Result<Snapshot, ApiError> {
    store.fresh_snapshot().await.map_err(no_quorum)
}

/// # Errors
/// 504 with a hint when to retry, if this server does not reach it in time.
pub(crate) async fn at_least(store: &Store, revision: Revision) -> Result<Snapshot, ApiError> {
    store
        .at_least(revision, Instant::now() + CATCH_UP)
        .await
        .map_err(|error| ApiError::too_new(error.asked, error.current))
}

/// The objects of one kind as they were at exactly `revision`, whichever server was asked then.
///
/// # Errors
/// 504 if this server does not reach it in time; `gone` if nothing tells any more what was there.
pub(crate) async fn exactly(
    api: &ApiServer,
    resource_type: &ResourceType,
    revision: Revision,
    gone: impl FnOnce() -> ApiError,
) -> Result<Snapshot, ApiError> {
    if let Some(page) = api.pages.at(resource_type, revision) {
        return Ok(page);
    }
    at_least(&api.store, revision).await?;
    offload::reserve(offload::MEDIUM).await;
    let past = api.store.past(&resource_type.prefix(None).start, revision);
    past.map_err(|Gone| gone())
}

pub(crate) fn no_quorum(error: NoQuorum) -> ApiError {
    ApiError::unavailable(error.to_string())
}
