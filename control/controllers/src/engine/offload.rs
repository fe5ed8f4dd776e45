//! Runs reconciles and wakes off the async workers, since users choose how large their objects are.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Even on one core, a few slow reconciles must not hold up all others.
const MIN_THREADS: usize = 4;

/// The work panicked.
#[derive(Debug)]
pub(crate) struct Panicked;

/// Limits how many blocking threads are busy, so that controllers do not crowd out the API server.
pub(crate) struct Offload(Arc<Semaphore>);

impl Offload {
    pub fn new() -> Self {
        let workers = Handle::current().metrics().num_workers();
        Offload(Arc::new(Semaphore::new(workers.max(MIN_THREADS))))
    }

    /// On a single-threaded runtime it runs in place, which keeps seeded tests deterministic.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Panicked> {
        if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
            tokio::task::coop::consume_budget().await;
            return catch_unwind(AssertUnwindSafe(work)).map_err(|_payload| Panicked);
        }
        let permit = self.0.clone().acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|_logged_by_the_hook| Panicked)
    }
}
