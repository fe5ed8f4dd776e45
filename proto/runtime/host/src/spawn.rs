//! Starts work on other threads: tasks on a dedicated thread, and closures on the pool for blocking work.

use std::io;

use tokio::runtime::{Handle, Runtime};
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

/// A thread with its own scheduler, timers and sockets, which runs on when every other worker is busy or blocked. Tasks and
/// connections that its tasks create belong to it too. Dropping it cancels them all.
pub struct DedicatedThread {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl DedicatedThread {
    pub fn start(name: &str) -> io::Result<Self> {
        // Multi-threaded with one worker, so that `blocking` can hand the worker over.
        let runtime = crate::runtime(name, 1)?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Starts `work` at once. Dropping the returned future cancels it, and its panic is the caller's.
    pub fn run<F>(&self, work: F) -> impl Future<Output = F::Output> + use<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let task = AbortOnDropHandle::new(self.handle.spawn(work));
        async move { joined(task.await).await }
    }
}

impl Drop for DedicatedThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // A plain drop would wait, which async code must not.
            runtime.shutdown_background();
        }
    }
}

/// Runs `work` on the pool for blocking work. Unlike with `blocking`, the caller's other futures go on meanwhile.
pub async fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    joined(tokio::task::spawn_blocking(work).await).await
}

async fn joined<T>(result: Result<T, JoinError>) -> T {
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and nobody needs the result any more.
        Err(Err(_)) => std::future::pending().await,
    }
}
