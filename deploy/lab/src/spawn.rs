//! Starts the lab's threads and tasks. Each ends with the call that started it, or with the process.

use std::future::Future;

/// Runs `work` on a thread of its own and waits: the thread's namespaces are not the caller's.
pub(crate) fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, work)?
            .join()
            .map_err(|_| anyhow::anyhow!("a thread of the lab panicked"))
    })
}

/// A thread that ends with the process.
pub(crate) fn thread(work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    caravel_host::spawn_thread("lab", work).map(drop)
}

/// One connection or query of the balancer. The balancer's process is the owner; its number of tasks is bounded by the caller.
pub(crate) fn serve(work: impl Future<Output = ()> + Send + 'static) {
    drop(caravel_host::spawn(work));
}
