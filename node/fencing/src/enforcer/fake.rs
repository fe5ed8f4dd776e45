//! An enforcer for the fake runtime. It runs no task, so its owner must call `enforce`.
//! `deploy/caravel/tests/runtime_suite.rs` runs the same tests on it and on the real one.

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
        runtime.obey(deadlines.clone());
        Self {
            deadlines,
            pods_dir: kubelet_dir.as_ref().join("pods"),
            runtime,
            mounter,
            is_running: AtomicBool::new(false),
        }
    }

    /// The time at which [`Self::enforce`] next has work. It may have passed.
    pub fn next_deadline(&self) -> Option<Duration> {
        let due = self.terms().into_iter().filter_map(|(_, term)| match term {
            Term::Valid(deadline) => Some(deadline),
            Term::Expired(_) => Some(Duration::ZERO),
            Term::Stopped => None,
        });
        due.min()
    }

    pub fn enforce(&self) {
        for (uid, term) in self.terms() {
            if let Term::Expired(deadline) = term {
                self.runtime.kill_pod(&uid);
                // The next call tries again.
                _ = caravel_volumes::shared::abort(&self.pods_dir.join(&uid), &*self.mounter)
                    .and_then(|()| self.deadlines.confirm_stop(&uid, deadline));
            }
        }
    }

    pub fn reboot(&self) {
        self.dismiss();
    }

    fn terms(&self) -> Vec<(String, Term)> {
        if !self.is_running.load(Relaxed) {
            return Vec::new();
        }
        self.deadlines.all().unwrap_or_default()
    }
}

#[async_trait::async_trait]
impl Enforcer for FakeEnforcer {
    async fn ensure(&self) -> Result<Duration, EnforcerError> {
        self.is_running.store(true, Relaxed);
        Ok(Duration::ZERO)
    }

    fn dismiss(&self) {
        self.is_running.store(false, Relaxed);
    }
}
