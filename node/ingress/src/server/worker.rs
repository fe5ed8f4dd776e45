//! The state of one worker thread. A client's connection stays on one worker, and so do its
//! connections to pods (ADR 77).

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::limits::shares::Backends;
use crate::pool::Pool;
use crate::spawn;
use crate::telemetry::busy::OpenRequests;
use crate::telemetry::traffic::Tallies;

/// The interval at which old idle connections are closed and unused tallies are merged.
const SWEEP: Duration = Duration::from_secs(2);

pub(crate) struct Worker {
    pub runtime: Handle,
    /// The worker's connections to pods.
    pub pool: Arc<Pool>,
    /// The worker's own request counts, which are merged into the totals when they are idle.
    pub tallies: Tallies,
}

impl Worker {
    pub fn start(runtime: Handle, backends: Backends, requests: OpenRequests) -> Arc<Self> {
        let worker = Arc::new(Self {
            runtime,
            pool: Pool::new(backends, requests).into(),
            tallies: Tallies::default(),
        });
        let weak = Arc::downgrade(&worker);
        spawn::on(&worker.runtime, async move {
            loop {
                tokio::time::sleep(SWEEP).await;
                let Some(worker) = weak.upgrade() else { return };
                // Run unconstrained, or tokio's task budget would stop the sweep before it has
                // polled every idle connection.
                tokio::task::unconstrained(async { worker.pool.sweep() }).await;
                worker.tallies.merge_idle();
            }
        });
        worker
    }

    /// Returns the worker with the fewest connections, each of which holds one reference to it.
    pub fn least_loaded(workers: &[Arc<Self>]) -> Option<&Arc<Self>> {
        workers
            .iter()
            .min_by_key(|worker| Arc::strong_count(worker))
    }
}
