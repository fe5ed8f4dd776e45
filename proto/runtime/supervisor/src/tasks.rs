//! Runs several tasks as one *component*, which is a long-running part of a daemon that the
//! supervisor monitors. The component fails when any of its tasks exits.

use tokio::task::JoinSet;

use crate::failure::{BoxError, Failure, Outcome};
use crate::monitor::monitored;

/// A set of tasks. Dropping it cancels them.
#[derive(Default)]
pub struct Tasks(JoinSet<TaskEnded>);

#[derive(Debug, thiserror::Error)]
#[error("the task {name} exited")]
pub struct TaskEnded {
    pub name: &'static str,
    #[source]
    pub failure: Failure,
}

impl Outcome for TaskEnded {
    fn into_result(self) -> Result<(), BoxError> {
        Err(self.into())
    }
}

impl Tasks {
    /// Starts a task. If the task stalls, the calling component is reported as stalled.
    pub fn spawn(
        &mut self,
        name: &'static str,
        work: impl Future<Output: Outcome> + Send + 'static,
    ) {
        let work = monitored(Failure::run_until_exit(Box::pin(work)));
        self.0.spawn(async move {
            let failure = work.await;
            TaskEnded { name, failure }
        });
    }

    /// Waits until a task exits. It never returns if there is no task.
    pub async fn first_end(&mut self) -> TaskEnded {
        match self.0.join_next().await {
            Some(Ok(ended)) => ended,
            Some(Err(error)) => TaskEnded {
                name: "unknown",
                failure: Failure::Error(error.into()),
            },
            None => std::future::pending().await,
        }
    }
}
