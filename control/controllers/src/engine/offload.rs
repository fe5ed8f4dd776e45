//! Runs the controllers' reconciles and event handlers on blocking threads. Users choose how large
//! their objects are, so this work could otherwise stall the async workers.

use std::panic::{AssertUnwindSafe, catch_unwind};

use caravel_host::fair::FairSemaphore;
use tokio::runtime::{Handle, RuntimeFlavor};

/// The lowest limit on busy threads. Even on one core, a few slow reconciles must not hold up all
/// others.
const MIN_THREADS: usize = 4;

/// The work panicked.
#[derive(Debug)]
pub(crate) struct Panicked;

/// Limits how many blocking threads are busy, so that controllers do not crowd out the API server. Waiting namespaces
/// are served round-robin.
pub(crate) struct Offload(FairSemaphore<String>);

impl Offload {
    pub fn new() -> Self {
        let workers = Handle::current().metrics().num_workers();
        Offload(FairSemaphore::new(workers.max(MIN_THREADS)))
    }

    /// Runs `work` on a blocking thread. On a single-threaded runtime it runs in place, which keeps seeded tests
    /// deterministic.
    pub async fn run<T: Send + 'static>(
        &self,
        namespace: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Panicked> {
        if Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread {
            tokio::task::coop::consume_budget().await;
            return catch_unwind(AssertUnwindSafe(work)).map_err(|_payload| Panicked);
        }
        let permit = self.0.acquire(&namespace.to_owned()).await;
        let done = caravel_host::try_spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|_logged_by_the_hook| Panicked)
    }
}
