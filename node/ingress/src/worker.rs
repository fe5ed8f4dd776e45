//! The state of one worker thread. A client's connection stays on one worker, and so do its
//! connections to pods (ADR 77).

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use crate::busy::OpenRequests;
use crate::pool::Pool;
use crate::shares::Backends;
use crate::spawn;
use crate::traffic::Tallies;

const SWEEP: Duration = Duration::from_secs(2);

pub(crate) struct Worker {
    pub runtime: Handle,
    pub pool: Arc<Pool>,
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
                worker.tallies.clear();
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
