//! Builds Tokio runtimes, all with the same stack size. In tests, they also have the hooks of the
//! *watchdog*, which reports tasks that use too much CPU time in one poll.

use std::io;
use std::num::NonZeroUsize;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use crate::per_host::is_simulated;
#[cfg(any(test, feature = "test-hooks"))]
use crate::watchdog;

/// The CPU count in a simulation of a cluster, which must not depend on the real machine.
const SIMULATED_CORES: usize = 2;

/// Tokio's default stack is too small to parse the most deeply nested schema that a request can
/// hold.
const THREAD_STACK_BYTES: usize = if cfg!(debug_assertions) {
    32 << 20
} else {
    8 << 20
};

/// Tokio reuses idle blocking threads in rotation. With a longer lifetime, periodic file reads
/// would keep many threads alive, each with its memory.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_secs(2);

/// The CPUs that this process may use: those of its affinity mask, or fewer if its cgroup (v1 or v2) has a CPU quota.
pub fn cores() -> usize {
    if is_simulated() {
        return SIMULATED_CORES;
    }
    std::thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

/// Starts the poll watchdog, if this build has test hooks and the environment asks for it.
pub fn start_watchdog() -> io::Result<()> {
    #[cfg(any(test, feature = "test-hooks"))]
    watchdog::start_from_environment()?;
    Ok(())
}

/// A runtime with `workers` async threads. Threads for blocking work start on demand and exit when idle.
pub fn runtime(name: &str, workers: usize) -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    #[cfg(any(test, feature = "test-hooks"))]
    builder
        .on_thread_start(watchdog::watch_thread)
        .on_thread_park(watchdog::end_poll)
        .on_thread_stop(watchdog::release_thread);
    builder
        .thread_name(name)
        .worker_threads(workers)
        .max_blocking_threads((4 * workers).max(32))
        .thread_keep_alive(IDLE_THREAD_LIFETIME)
        .thread_stack_size(THREAD_STACK_BYTES)
        .enable_all()
        .build()
}
