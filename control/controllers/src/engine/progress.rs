//! Shows whether the leader's loops run and whether any has panicked. The server survives such a panic, but an upgrade must not.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinSet;

#[derive(Debug, Default)]
pub struct Progress {
    has_run: AtomicBool,
    has_panicked: AtomicBool,
}

impl Progress {
    pub fn record_run(&self) {
        self.has_run.store(true, Ordering::Relaxed);
    }

    pub fn record_panic(&self) {
        self.has_panicked.store(true, Ordering::Relaxed);
    }

    pub fn has_run(&self) -> bool {
        self.has_run.load(Ordering::Relaxed)
    }

    pub fn has_panicked(&self) -> bool {
        self.has_panicked.load(Ordering::Relaxed)
    }

    /// Records the panics of `tasks` until it is dropped.
    pub async fn watch(&self, tasks: &mut JoinSet<()>) -> Infallible {
        while let Some(result) = tasks.join_next().await {
            if result.is_err_and(|error| error.is_panic()) {
                self.record_panic();
            }
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_task_that_panics_is_recorded() {
        for panics in [false, true] {
            let (progress, mut tasks) = (Progress::default(), JoinSet::new());
            tasks.spawn(async move { assert!(!panics) });
            _ = tokio::time::timeout(
                std::time::Duration::from_secs(1),
                progress.watch(&mut tasks),
            )
            .await;
            assert_eq!(progress.has_panicked(), panics);
        }
    }
}
