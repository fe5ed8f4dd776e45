//! Isolates tasks that each serve one object, such as a pod. Each task belongs to a *component*,
//! one of a daemon's supervised loops, whose [`Monitor`] records its status. A panic in such a task
//! is counted for its component, but fails neither the component nor the other tasks.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;

use crate::failure::Failure;
use crate::monitor::Monitor;
use crate::supervise::RESTART_BACKOFF;

/// Runs `work`, and yields `None` if it panics.
///
/// If `work` holds a `busy` guard for too long, the calling component is reported as stalled. A
/// slow poll of `work` is not reported as a stall, because a tenant could cause slow polls with one
/// object.
pub fn isolated<F: Future>(work: F) -> impl Future<Output = Option<F::Output>> + use<F> {
    let (monitor, work) = (Monitor::current().unwrap_or_default(), Box::pin(work));
    async move {
        let work = AssertUnwindSafe(monitor.clone().scope(work));
        let result = work.catch_unwind().await;
        result
            .map_err(|payload| monitor.record_task_panic(&Failure::from_panic(&*payload)))
            .ok()
    }
}

/// As [`isolated`], but a panic restarts the work from its inputs, with back-off.
pub fn restart_on_panic<I: Clone, F: Future>(
    inputs: I,
    start: fn(I) -> F,
) -> impl Future<Output = F::Output> + use<I, F> {
    Monitor::current().unwrap_or_default().scope(async move {
        let mut backoff = RESTART_BACKOFF;
        loop {
            if let Some(output) = isolated(start(inputs.clone())).await {
                return output;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::{State, busy};

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_is_counted_and_restarts_with_back_off() {
        let monitor = Arc::new(Monitor::new("pods"));
        monitor.set_state(State::Running);
        let work = |began: Instant| async move {
            assert!(began.elapsed() > Duration::from_secs(10), "a bad object");
            began.elapsed()
        };
        let component = async { caravel_host::spawn(restart_on_panic(Instant::now(), work)).await };
        let waited = monitor.clone().observe(component).await.unwrap();
        assert_eq!(waited.as_secs(), 1 + 2 + 4 + 8);
        let status = monitor.status();
        assert_eq!(
            (status.task_panics, status.panics, status.restarts),
            (4, 0, 0)
        );
        assert_eq!(status.problem(), None);
        assert_eq!(status.last_failure.unwrap(), "panicked: a bad object");
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_holds_a_busy_guard_too_long_stalls_its_component() {
        let monitor = Arc::new(Monitor::new("pods"));
        let component = async {
            caravel_host::spawn(isolated(async {
                let _guard = busy();
                std::future::pending::<()>().await;
            }));
            // A guard may be held for 180 s.
            sleep(Duration::from_secs(181)).await;
        };
        monitor.clone().observe(component).await;
        assert_eq!(monitor.status().state, State::Stalled);
    }
}
