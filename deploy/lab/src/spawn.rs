//! Starts the threads and tasks of `caravel lab`. None outlives the process.

use std::future::Future;

/// Runs `work` on a new thread and waits for it, so that namespace changes do not affect the
/// caller.
pub(crate) fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, work)?
            .join()
            .map_err(|_| anyhow::anyhow!("a thread of the lab panicked"))
    })
}

/// Starts a detached thread, which may run until the process exits.
pub(crate) fn thread(work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    caravel_host::spawn_thread("lab", work).map(drop)
}

/// Spawns a task for one connection or query in the `lab balance` process. The caller must bound
/// the number of tasks.
pub(crate) fn serve(work: impl Future<Output = ()> + Send + 'static) {
    drop(caravel_host::spawn(work));
}
