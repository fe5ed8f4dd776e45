//! Catches a panic in a step. A *step* is one action on a pod, such as pulling an image or starting
//! a container. If the panic were not caught, the task that runs the pod would never get the step's
//! result. Instead, the step fails or restarts, and the pod's other steps continue.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;

pub(crate) const PANICKED: &str = "internal error: the node's log has the cause";
const RESTART_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StepError<E> {
    #[error(transparent)]
    Failed(E),
    #[error("{PANICKED}")]
    Panicked,
}

/// Resolves to `None` if the step panics.
pub(crate) fn none_on_panic<F: Future>(step: F) -> impl Future<Output = Option<F::Output>> {
    AssertUnwindSafe(step).catch_unwind().map(|result| {
        result
            .inspect_err(|_| tracing::error!("a step of a pod panicked"))
            .ok()
    })
}

/// Runs a step that may fail. A panic counts as a failure, so the usual event and back-off follow.
pub(crate) fn catch_panic<T, E>(
    step: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, StepError<E>>> {
    none_on_panic(step).map(|result| {
        result
            .ok_or(StepError::Panicked)?
            .map_err(StepError::Failed)
    })
}

/// Runs a step that has no failure to report, and restarts it after each panic.
pub(crate) async fn restart_on_panic<F: Future>(step: impl Fn() -> F) -> F::Output {
    loop {
        if let Some(output) = none_on_panic(step()).await {
            return output;
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn a_panic_counts_as_a_failure() {
        // `None` makes the step panic.
        for (result, expected) in [
            (Some(Ok(1)), Ok(1)),
            (Some(Err(2)), Err(StepError::Failed(2))),
            (None, Err(StepError::Panicked)),
        ] {
            assert_eq!(catch_panic(async { result.unwrap() }).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_restarts_after_a_delay_until_it_returns() {
        let began = tokio::time::Instant::now();
        let runs = Cell::new(0);
        restart_on_panic(|| async {
            runs.set(runs.get() + 1);
            assert_eq!(runs.get(), 3, "the first two runs panic");
        })
        .await;
        assert_eq!(runs.get(), 3);
        assert_eq!(began.elapsed(), RESTART_DELAY * 2);
    }
}
