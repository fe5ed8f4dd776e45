//! Keeps the node NotReady while it cannot run a container.
//!
//! The check runs a *trial*, which is a throwaway container. It runs when the daemon starts, repeatedly while it fails, and after a pod's
//! container has failed to start.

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
/// The minimum time after a successful trial, so that a pod that keeps failing by its own fault causes few trials.
const COOLDOWN: Duration = Duration::from_secs(60);
/// The consecutive failures after which a node that has run containers becomes NotReady. A brief lack of memory or PIDs is tolerated.
const FAILURE_THRESHOLD: usize = 3;

#[derive(Clone)]
pub(crate) struct RuntimeCheck {
    pub runtime: Arc<dyn Runtime>,
    pub runtimes_dir: PathBuf,
    pub health: watch::Sender<Health>,
    /// Notified when a pod's container fails to start.
    pub start_failed: Arc<Notify>,
    /// Becomes true when start-up may continue.
    pub checked: watch::Sender<bool>,
}

impl RuntimeCheck {
    /// Start-up waits for the first trial only on a node without sandboxes. Any other node has merely restarted its daemon, and one failure
    /// must not remove its pods from their Services.
    pub async fn run(self) -> Infallible {
        let sandboxes = self.runtime.sandboxes().await;
        if sandboxes.is_ok_and(|sandboxes| !sandboxes.is_empty()) {
            self.checked.send_replace(true);
        }
        let is_proven =
            *self.checked.borrow() && !self.health.borrow().problems.contains_key(&Part::Runtime);
        let mut failures = if is_proven { 0 } else { FAILURE_THRESHOLD };
        loop {
            let problem = problem(&*self.runtime, &self.runtimes_dir).await;
            failures = problem.as_ref().map_or(0, |_| failures + 1);
            health::report(
                &self.health,
                Part::Runtime,
                problem.filter(|_| failures >= FAILURE_THRESHOLD),
            );
            self.checked.send_replace(true);
            if failures == 0 {
                tokio::time::sleep(COOLDOWN).await;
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
        // A full disk is reported as DiskPressure instead. NotReady would also remove the running pods from their Services.
        Ok(()) | Err(TrialError::DiskFull(_)) => None,
        Err(error) => Some(format!(
            "container runtime is down: {error}; {}",
            error.remedy()
        )),
    };
    caravel_upgrade::readiness::runs_containers(problem.is_none());
    problem
}
