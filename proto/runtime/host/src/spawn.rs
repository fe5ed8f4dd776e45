//! Starts tasks, threads and blocking work.
//!
//! A *simulated host* is a daemon in a deterministic simulation, in which a random seed decides the
//! whole run. A simulated host runs everything in the simulation's one thread.

use std::{io, thread};

use tokio::runtime::{Handle, Runtime};
use tokio::task::{JoinError, JoinHandle};
use tokio_util::task::AbortOnDropHandle;

use crate::per_host::is_simulated;

/// Starts a task on the current runtime. Run a daemon's long-running loop under its supervisor
/// instead, which notices when the loop fails.
#[track_caller]
pub fn spawn<F>(work: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(work)
}

/// Starts a thread. This fails on a simulated host, because thread scheduling would make the run
/// unrepeatable. [`spawn_detached`] works there.
pub fn spawn_thread<T: Send + 'static>(
    name: impl Into<String>,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    if is_simulated() {
        return Err(io::ErrorKind::Unsupported.into());
    }
    thread::Builder::new().name(name.into()).spawn(work)
}

/// Runs finite `work` on a new thread that nobody joins, so that a hung system call holds up
/// nothing else. On a simulated host, `work` runs before this function returns, so `work` must not
/// wait for the caller.
pub fn spawn_detached(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    if is_simulated() {
        work();
        return Ok(());
    }
    spawn_thread(name, work).map(drop)
}

/// A thread with its own Tokio runtime, which keeps running when every other worker is busy or
/// blocked. Tasks and connections that are created on this thread stay on it. Dropping the
/// `DedicatedThread` cancels all its tasks.
///
/// On a simulated host it uses the current runtime instead, and its tasks stop with that runtime.
pub struct DedicatedThread {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl DedicatedThread {
    pub fn start(name: &str) -> io::Result<Self> {
        if is_simulated() {
            return Ok(Self {
                handle: Handle::try_current().map_err(io::Error::other)?,
                runtime: None,
            });
        }
        // The runtime has one worker but is multi-threaded, because only then can `block_in_place`
        // move the worker's tasks to another thread.
        let runtime = crate::runtime(name, 1)?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Starts `work` at once. Dropping the returned future cancels `work`. A panic is resumed in
    /// the caller.
    pub fn run<F>(&self, work: F) -> impl Future<Output = F::Output> + use<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let task = AbortOnDropHandle::new(self.handle.spawn(work));
        async move { resume_if_panicked(task.await).await }
    }
}

impl Drop for DedicatedThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Dropping a runtime blocks until its tasks have stopped, which is not allowed in async
            // code.
            runtime.shutdown_background();
        }
    }
}

/// Runs `work` on the pool for blocking work. The other futures of the calling task keep running
/// meanwhile, which is not so with [`crate::blocking`].
pub async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if is_simulated() {
        return work();
    }
    resume_if_panicked(tokio::task::spawn_blocking(work).await).await
}

/// As [`spawn_blocking`], but `work` starts at once, and a panic in `work` is returned as an error
/// for the caller to handle.
pub fn try_spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if is_simulated() {
        return spawn(async move { work() });
    }
    tokio::task::spawn_blocking(work)
}

async fn resume_if_panicked<T>(result: Result<T, JoinError>) -> T {
    let error = match result {
        Ok(value) => return value,
        Err(error) => error,
    };
    match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and nobody needs the result any more.
        Err(_) => std::future::pending().await,
    }
}
