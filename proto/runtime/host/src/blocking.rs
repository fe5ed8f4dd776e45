//! Runs file access and CPU-heavy work in place, while another thread takes over the async worker's
//! tasks.
//!
//! Only the calling task is blocked, including any other futures that it joins or selects. On a
//! single-threaded runtime, as in tests with paused time, the work is simply called.

use std::future::poll_fn;

use tokio::runtime::{Handle, RuntimeFlavor};

/// Below this input size, the work costs less than moving the worker's tasks to another thread.
const LARGE_INPUT_BYTES: usize = 128 << 10;

pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// As [`blocking`], for work that is linear in an input of `bytes` and usually small.
pub fn blocking_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes < LARGE_INPUT_BYTES {
        work()
    } else {
        blocking(work)
    }
}

/// Runs each poll of `future` as [`blocking`] work. It is meant for code that mixes file access or
/// heavy work with a few awaits. Each poll costs a thread switch, but no thread is occupied while
/// the future waits.
pub fn offload<F: Future>(future: F) -> impl Future<Output = F::Output> + use<F> {
    let mut future = Box::pin(future);
    poll_fn(move |context| blocking(|| future.as_mut().poll(context)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_only_worker_runs_other_tasks_meanwhile() {
        let waiting = tokio::spawn(offload(async {
            tokio::task::yield_now().await;
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(7) });
            receiver.recv_timeout(Duration::from_secs(60))
        }));
        assert_eq!(waiting.await.unwrap(), Ok(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_threaded_runtime_runs_the_work_itself() {
        assert_eq!(offload(async { blocking(|| 7) }).await, 7);
    }
}
