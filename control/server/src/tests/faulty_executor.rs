//! An executor that drops some writes and some responses, and checks the workloads' bounds after
//! each write.
use super::workloads;
use crate::executor::ApiExecutor;
use async_trait::async_trait;
use caravel_api::ApiError;
use caravel_controllers::{Action, Applied, Executor};
use caravel_store::Epoch;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::sync::OnceLock;

pub(super) struct FaultyExecutor {
    real: ApiExecutor,
    faults: Mutex<Option<StdRng>>,
    violation: OnceLock<String>,
}

impl FaultyExecutor {
    pub(super) fn new(real: ApiExecutor, seed: u64) -> Self {
        Self {
            real,
            faults: Mutex::new(Some(StdRng::seed_from_u64(seed))),
            violation: OnceLock::new(),
        }
    }

    pub(super) fn heal(&self) {
        *self.faults.lock() = None;
    }

    /// The first bound that was exceeded. A panic here would only end a controller's worker.
    pub(super) fn violation(&self) -> Option<&String> {
        self.violation.get()
    }

    fn lose(&self) -> Result<(), ApiError> {
        let lost = self
            .faults
            .lock()
            .as_mut()
            .is_some_and(|random| random.random_ratio(1, 10));
        if lost {
            Err(ApiError::timeout_unknown())
        } else {
            Ok(())
        }
    }
}

#[async_trait]
impl Executor for FaultyExecutor {
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError> {
        self.lose()?;
        let applied = self.real.apply(epoch, identity, action).await?;
        if let Some(what) = workloads::exceeded(&self.real.api.store().snapshot()) {
            self.violation
                .get_or_init(|| format!("{what}, after a write of {identity}"));
        }
        self.lose()?;
        Ok(applied)
    }
}
