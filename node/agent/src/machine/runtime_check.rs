//! Keeps the node NotReady while it cannot run a container.
//!
//! A trial container runs when the daemon starts, while the node fails the check, and after a pod's container did not start.

use std::sync::Arc;
use std::time::Duration;

use caravel_runtime::trial::TrialError;

use super::health::{self, Part};
use crate::container::handler;
use crate::context::NodeContext;

const RETRY: Duration = Duration::from_secs(10);
/// A pod that fails by its own fault causes at most one trial in this time.
const REST: Duration = Duration::from_secs(60);
/// Failures in a row that make a node NotReady that has run containers: a short lack of memory or processes must not.
const TOLERANCE: usize = 3;

/// Returns the task for the trials, which never returns. Only a node without containers waits for the first one: any other has
/// merely restarted its daemon, and one failure must not take its pods out of their Services.
pub(crate) async fn start(context: Arc<NodeContext>) -> impl Future<Output = ()> {
    let is_proven = context
        .runtime
        .sandboxes()
        .await
        .is_ok_and(|sandboxes| !sandboxes.is_empty());
    let mut failures = 0;
    if !is_proven && let Some(first) = problem(&context).await {
        failures = TOLERANCE;
        health::report(&context.health, Part::Runtime, Some(first));
    }
    async move {
        if is_proven {
            failures = usize::from(problem(&context).await.is_some());
        }
        loop {
            if failures == 0 {
                tokio::time::sleep(REST).await;
                context.start_failed.notified().await;
            } else {
                tokio::time::sleep(RETRY).await;
            }
            let found = problem(&context).await;
            failures = found.as_ref().map_or(0, |_| failures + 1);
            health::report(
                &context.health,
                Part::Runtime,
                found.filter(|_| failures >= TOLERANCE),
            );
        }
    }
}

async fn problem(context: &NodeContext) -> Option<String> {
    let is_external = caravel_host::blocking(handler::default).is_some();
    let problem = match context.runtime.trial(is_external).await {
        // A full disk is DiskPressure. NotReady would also take the running pods out of their Services.
        Ok(()) | Err(TrialError::DiskFull(_)) => None,
        Err(error) => Some(format!(
            "container runtime is down: {error}; {}",
            error.remedy()
        )),
    };
    caravel_upgrade::readiness::runs_containers(problem.is_none());
    problem
}
