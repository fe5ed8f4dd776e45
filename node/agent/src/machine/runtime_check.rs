//! Keeps the node NotReady while it cannot run a container.
//!
//! The check runs a *trial*, which is a throwaway container. A trial runs when the daemon starts,
//! and after a pod's container has failed to start. A failed trial is repeated until one succeeds.
//!
//! A node that has never run a container is NotReady after one failed trial, and any other node
//! after three in a row. The daemon's supervisor may restart `run`.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_node_state::health::{self, Health, Part};
use caravel_runtime::Runtime;
use caravel_runtime::trial::TrialError;
use tokio::sync::{Notify, watch};

use crate::container::handler;

/// The time between a failed trial and the next.
const RETRY: Duration = Duration::from_secs(10);
/// The minimum time between a successful trial and the next. Without it, a pod whose container can
/// never start would cause a trial at each attempt.
const COOLDOWN: Duration = Duration::from_secs(60);
/// The consecutive failures after which a node that has run containers becomes NotReady. A brief
/// lack of memory or PIDs is tolerated.
const FAILURE_THRESHOLD: usize = 3;

#[derive(Clone)]
pub(crate) struct RuntimeCheck {
    pub runtime: Arc<dyn Runtime>,
    pub runtimes_dir: PathBuf,
    pub health: watch::Sender<Health>,
    /// Notified when a pod's container fails to start.
    pub start_failed: Arc<Notify>,
    /// Set to true after the first trial, or at once if the node has pod sandboxes. It stays true
    /// if `run` is restarted.
    pub startup_may_continue: watch::Sender<bool>,
}

impl RuntimeCheck {
    /// Runs the trials. The daemon's start-up waits for the first trial only if the node has no pod
    /// sandboxes. A node with sandboxes has merely restarted its daemon, and a single failed trial
    /// must not remove its pods from their Services.
    pub async fn run(self) -> Infallible {
        let sandboxes = self.runtime.sandboxes().await;
        let has_sandboxes = sandboxes.is_ok_and(|sandboxes| !sandboxes.is_empty());
        if has_sandboxes {
            self.startup_may_continue.send_replace(true);
        }
        // The flag is true here if the node has sandboxes, or if `run` was restarted after a trial.
        // Either shows that containers have run, unless the runtime is already reported as down.
        let has_run_containers = *self.startup_may_continue.borrow()
            && !self.health.borrow().problems.contains_key(&Part::Runtime);
        let mut failure_threshold = if has_run_containers {
            FAILURE_THRESHOLD
        } else {
            1
        };
        let mut failures = 0;
        loop {
            let problem = run_trial(&*self.runtime, &self.runtimes_dir).await;
            if problem.is_some() {
                failures += 1;
            } else {
                failures = 0;
                failure_threshold = FAILURE_THRESHOLD;
            }
            let reported_problem = if failures >= failure_threshold {
                problem
            } else {
                None
            };
            health::report(&self.health, Part::Runtime, reported_problem);
            self.startup_may_continue.send_replace(true);
            // After a success, no trial is needed until a pod's container fails to start.
            if failures == 0 {
                tokio::time::sleep(COOLDOWN).await;
                self.start_failed.notified().await;
            } else {
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

/// Runs one trial, and returns the NotReady message if it fails.
async fn run_trial(runtime: &dyn Runtime, runtimes_dir: &Path) -> Option<String> {
    // The supervisor reports a stall if this guard is held for too long.
    let _stall_guard = caravel_supervisor::busy();
    // If `runtimes_dir` configures an external OCI runtime as the default, the trial only tests
    // mounting a root file system.
    let is_external = caravel_host::blocking(|| handler::default(runtimes_dir)).is_some();
    let problem = match runtime.trial(is_external).await {
        // A full disk is reported as DiskPressure instead. NotReady would also remove the running
        // pods from their Services.
        Ok(()) | Err(TrialError::DiskFull(_)) => None,
        Err(error) => Some(format!(
            "container runtime is down: {error}; {}",
            error.remedy()
        )),
    };
    // Record the result for the readiness check of an upgrade.
    caravel_upgrade::readiness::record_container_check(problem.is_none());
    problem
}
