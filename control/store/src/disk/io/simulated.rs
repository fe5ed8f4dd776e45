//! Runs the store's disk writer as a Tokio task on a paused clock, for simulations. A real server
//! runs the writer on its own thread instead.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{sleep, timeout};

use super::{Job, Wait, Writer};

/// Returns the simulated duration of the next batch of writes, including its flush.
pub type Latency = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The writer's main loop. It runs the queued jobs in batches, until the writer stops or the queue
/// is closed.
pub(crate) async fn run(mut writer: Writer, mut jobs: UnboundedReceiver<Job>, latency: Latency) {
    loop {
        // `None` is a timeout, and `Some(None)` a closed queue.
        let first = match writer.wait() {
            Wait::ForJob => Some(jobs.recv().await),
            Wait::AtMost(time) => timeout(time, jobs.recv()).await.ok(),
        };
        let mut waiting = Vec::new();
        match first {
            Some(Some(job)) => waiting.push(job),
            Some(None) => return,
            None => {}
        }
        while let Ok(job) = jobs.try_recv() {
            waiting.push(job);
        }
        if !waiting.is_empty() {
            sleep(latency()).await;
            writer.run_jobs(waiting);
        }
        if writer.is_stopping() {
            return writer.finish();
        }
        writer.background_step();
    }
}
