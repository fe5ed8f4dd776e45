//! Runs slow reports off the async workers.

pub(super) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    caravel_host::try_spawn_blocking(work)
}
