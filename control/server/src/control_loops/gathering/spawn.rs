//! Matches ServiceMonitors and PodMonitors with pods. That is slow in a large cluster, so it runs
//! on a blocking thread.

use caravel_monitors::{Monitors, Selection};
use caravel_store::Snapshot;
use tokio::task::JoinError;

pub(super) async fn select(
    mut monitors: Monitors,
    snapshot: Snapshot,
) -> Result<(Monitors, Selection), JoinError> {
    caravel_host::try_spawn_blocking(move || {
        let selection = monitors.select(&snapshot);
        (monitors, selection)
    })
    .await
}
