//! The state of one worker thread. A client's connection stays on one worker, and its requests use
//! only that worker's connections to pods (ADR 77).

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::limits::shares::BackendLimits;
use crate::pool::Pool;
use crate::spawn;
use crate::telemetry::busy::OpenRequests;
use crate::telemetry::traffic::Tallies;

/// How often a worker closes its old idle connections and merges its request counts.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Worker {
    pub runtime: Handle,
    /// The worker's connections to pods.
    pub pool: Arc<Pool>,
    /// The worker's own request counts for each route. A route's counts are merged into the proxy's
    /// totals when the worker has no open request for that route.
    pub tallies: Tallies,
}

impl Worker {
    pub fn start(runtime: Handle, backends: BackendLimits, requests: OpenRequests) -> Arc<Self> {
        let worker = Arc::new(Self {
            runtime,
            pool: Pool::new(backends, requests).into(),
            tallies: Tallies::default(),
        });
        let weak = Arc::downgrade(&worker);
        spawn::on(&worker.runtime, async move {
            loop {
                tokio::time::sleep(SWEEP_INTERVAL).await;
                let Some(worker) = weak.upgrade() else { return };
                // Run unconstrained, or tokio's task budget would stop the sweep before it has
                // polled every idle connection.
                tokio::task::unconstrained(async { worker.pool.sweep() }).await;
                worker.tallies.merge_idle();
            }
        });
        worker
    }

    /// Returns the worker with the fewest client connections. Each connection holds one `Arc` of
    /// its worker, so the reference count measures the load.
    pub fn least_loaded(workers: &[Arc<Self>]) -> Option<&Arc<Self>> {
        workers
            .iter()
            .min_by_key(|worker| Arc::strong_count(worker))
    }
}
