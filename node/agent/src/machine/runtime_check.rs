//! Keeps the node NotReady while it cannot run a container.
//!
//! A trial container runs when the daemon starts, while the node fails the check, and after a pod's container did not start.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_node_state::health::{self, Health, Part};
use caravel_runtime::Runtime;
use caravel_runtime::trial::TrialError;
use tokio::sync::{Notify, watch};

use crate::container::handler;

const RETRY: Duration = Duration::from_secs(10);
/// A pod that fails by its own fault causes at most one trial in this time.
const REST: Duration = Duration::from_secs(60);
/// Failures in a row that make a node NotReady that has run containers: a short lack of memory or processes must not.
const TOLERANCE: usize = 3;

#[derive(Clone)]
pub(crate) struct RuntimeCheck {
    pub runtime: Arc<dyn Runtime>,
    pub runtimes_dir: PathBuf,
    pub health: watch::Sender<Health>,
    /// Is notified when a pod's container did not start.
    pub start_failed: Arc<Notify>,
    /// Becomes true when the node's start may go on.
    pub checked: watch::Sender<bool>,
}

impl RuntimeCheck {
    /// Only a node without containers waits for the first trial. Any other has merely restarted its daemon, and one failure must
    /// not take its pods out of their Services.
    pub async fn run(self) -> Infallible {
        let sandboxes = self.runtime.sandboxes().await;
        if sandboxes.is_ok_and(|sandboxes| !sandboxes.is_empty()) {
            self.checked.send_replace(true);
        }
        let is_proven =
            *self.checked.borrow() && !self.health.borrow().problems.contains_key(&Part::Runtime);
        let mut failures = if is_proven { 0 } else { TOLERANCE };
        loop {
            let problem = problem(&*self.runtime, &self.runtimes_dir).await;
            failures = problem.as_ref().map_or(0, |_| failures + 1);
            health::report(
                &self.health,
                Part::Runtime,
                problem.filter(|_| failures >= TOLERANCE),
            );
            self.checked.send_replace(true);
            if failures == 0 {
                tokio::time::sleep(REST).await;
                self.start_failed.notified().await;
            } else {
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

async fn problem(runtime: &dyn Runtime, runtimes_dir: &Path) -> Option<String> {
    let _round = caravel_supervisor::busy();
    let is_external = caravel_host::blocking(|| handler::default(runtimes_dir)).is_some();
    let problem = match runtime.trial(is_external).await {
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
