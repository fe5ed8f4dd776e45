//! Renders the `kube_*` metrics on a blocking thread, one request at a time.

use caravel_api::ApiError;
use caravel_host::PerHost;
use caravel_store::{Snapshot, Store};
use tokio::sync::Semaphore;

use crate::kinds;

static RENDERING: PerHost<Semaphore> = PerHost::new(|| Semaphore::new(1));

/// Renders `/metrics/state` in Prometheus' text format.
///
/// # Errors
/// 503 if this server cannot reach a quorum, because its data may be stale.
pub async fn page(store: &Store) -> Result<String, ApiError> {
    with_snapshot(store, kinds::render)
        .await?
        .map_err(ApiError::internal)
}

/// Runs `render` on a snapshot of the datastore. The output grows with the cluster, so `render`
/// runs on a blocking thread, and only one call runs at a time.
///
/// # Errors
/// As [`page`].
pub async fn with_snapshot<T: Send + 'static>(
    store: &Store,
    render: fn(&Snapshot) -> T,
) -> Result<T, ApiError> {
    let permit = RENDERING.acquire().await.map_err(ApiError::internal)?;
    let reaches_quorum = *store.contact().borrow();
    if !reaches_quorum {
        return Err(ApiError::unavailable(
            "this server cannot reach a majority of the servers; try another server",
        ));
    }
    let snapshot = store.snapshot();
    let rendered = caravel_host::try_spawn_blocking(move || {
        let _permit = permit;
        render(&snapshot)
    });
    rendered.await.map_err(ApiError::internal)
}
