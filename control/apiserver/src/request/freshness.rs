//! Gets a snapshot that is recent enough for a request.
//!
//! `current` includes every write that any server has acknowledged. `at_least` waits briefly for a given revision.
//! Upstream: apiserver/pkg/storage/cacher (`waitUntilFreshAndBlock`, 3 s).

use caravel_api::{ApiError, Revision};
use caravel_store::{NoQuorum, Snapshot, Store};
use std::time::Duration;
use tokio::time::Instant;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// # Errors
/// 503 while no leader can be found.
pub(crate) async fn current(store: &Store) -> Result<Snapshot, ApiError> {
    store.fresh_snapshot().await.map_err(no_quorum)
}

/// # Errors
/// 504 with a retry hint, if this server does not reach `revision` in time.
pub(crate) async fn at_least(store: &Store, revision: Revision) -> Result<Snapshot, ApiError> {
    store
        .at_least(revision, Instant::now() + CATCH_UP_TIMEOUT)
        .await
        .map_err(|error| ApiError::too_new(error.asked, error.current))
}

pub(crate) fn no_quorum(error: NoQuorum) -> ApiError {
    ApiError::unavailable(error.to_string())
}
