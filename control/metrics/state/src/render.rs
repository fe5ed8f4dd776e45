//! Renders the `kube_*` metrics off the async workers, one request at a time.

use caravel_api::ApiError;
use caravel_host::PerHost;
use caravel_store::{Snapshot, Store};
use tokio::sync::Semaphore;

use crate::kinds;

static TURN: PerHost<Semaphore> = PerHost::new(|| Semaphore::new(1));

/// The page in Prometheus' text format.
///
/// # Errors
/// 503 from a server that is cut off, whose state may be old.
pub async fn page(store: &Store) -> Result<String, ApiError> {
    with_snapshot(store, kinds::render)
        .await?
        .map_err(ApiError::internal)
}

/// Renders a page whose size follows the cluster's.
///
/// # Errors
/// As [`page`].
pub async fn with_snapshot<T: Send + 'static>(
    store: &Store,
    render: fn(&Snapshot) -> T,
) -> Result<T, ApiError> {
    let turn = TURN.acquire().await.map_err(ApiError::internal)?;
    if !*store.contact().borrow() {
        return Err(ApiError::unavailable(
            "this server cannot reach a majority of the servers; try another server",
        ));
    }
    let snapshot = store.snapshot();
    let written = caravel_host::try_spawn_blocking(move || {
        let _turn = turn;
        render(&snapshot)
    });
    written.await.map_err(ApiError::internal)
}
