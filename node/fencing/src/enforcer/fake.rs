//! A fake enforcer, for tests with the fake container runtime. A *fenced* pod may run only until a
//! deadline, which moves forward each time its node renews the node's Lease. An *enforcer* kills
//! the pod when that deadline passes.
//!
//! The fake runs no task, so the test must call `enforce`. `deploy/caravel/tests/runtime_suite.rs`
//! runs the same tests on the fake and on the real enforcer.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use caravel_runtime::deadlines::{Deadlines, Term};
use caravel_runtime::fake::Fake;
use caravel_volumes::Mounter;

use super::{Enforcer, EnforcerError};

pub struct FakeEnforcer {
    deadlines: Deadlines,
    pods_dir: PathBuf,
    runtime: Arc<Fake>,
    mounter: Arc<dyn Mounter>,
    is_running: AtomicBool,
}

impl FakeEnforcer {
    pub fn new(
        run_dir: impl AsRef<Path>,
        kubelet_dir: impl AsRef<Path>,
        runtime: Arc<Fake>,
        mounter: Arc<dyn Mounter>,
    ) -> Self {
        let deadlines = Deadlines::new(run_dir.as_ref());
        // Make the runtime refuse to start the containers of a pod whose deadline has passed.
        runtime.enforce_deadlines(deadlines.clone());
        Self {
            deadlines,
            pods_dir: kubelet_dir.as_ref().join("pods"),
            runtime,
            mounter,
            is_running: AtomicBool::new(false),
        }
    }

    /// The time at which [`Self::enforce`] next has work. That time may be in the past.
    pub fn next_deadline(&self) -> Option<Duration> {
        let due = self.terms().into_iter().filter_map(|(_, term)| match term {
            Term::Valid(deadline) => Some(deadline),
            Term::Expired(_) => Some(Duration::ZERO),
            Term::Stopped => None,
        });
        due.min()
    }

    /// Kills the pods whose deadline has passed.
    pub fn enforce(&self) {
        for (uid, term) in self.terms() {
            if let Term::Expired(deadline) = term {
                self.runtime.kill_pod(&uid);
                // Cut the pod off from its network file systems, and then record that the pod has
                // stopped. If either step fails, the next call tries again.
                _ = caravel_volumes::shared::abort(&self.pods_dir.join(&uid), &*self.mounter)
                    .and_then(|()| self.deadlines.confirm_stop(&uid, deadline));
            }
        }
    }

    /// Simulates a reboot of the machine, which stops the enforcer.
    pub fn reboot(&self) {
        self.dismiss();
    }

    /// Returns the UID of each fenced pod with the state of its deadline, or nothing while the
    /// enforcer is not running.
    fn terms(&self) -> Vec<(String, Term)> {
        if !self.is_running.load(Relaxed) {
            return Vec::new();
        }
        self.deadlines.all().unwrap_or_default()
    }
}

#[async_trait::async_trait]
impl Enforcer for FakeEnforcer {
    /// Starts the enforcer. Returns the timeout of its watchdog, which is zero because the fake has
    /// none.
    async fn ensure(&self) -> Result<Duration, EnforcerError> {
        self.is_running.store(true, Relaxed);
        Ok(Duration::ZERO)
    }

    fn dismiss(&self) {
        self.is_running.store(false, Relaxed);
    }
}
