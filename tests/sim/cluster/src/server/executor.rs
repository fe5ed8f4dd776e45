//! Injects faults into the controllers' writes, by wrapping the executor through which all
//! controllers write to the API.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use caravel_api::ApiError;
use caravel_controllers::autoscaling::Api;
use caravel_controllers::{Action, Applied, Executor};
use caravel_store::Epoch;
use serde_json::Value;
use tokio::time::sleep;

use super::sabotage;
use crate::cluster::world::World;
use crate::story::{Invariant, WriteFault};

pub struct FaultyExecutor<E> {
    pub real: Arc<E>,
    pub world: World,
    /// If set, some writes are corrupted on purpose so that they violate this invariant. That shows
    /// that the invariant's check detects a violation.
    pub sabotage: Option<Invariant>,
}

impl<E> FaultyExecutor<E> {
    /// Runs `write` under the active faults. `identity` is the name of the controller that writes.
    async fn with_faults<T>(
        &self,
        identity: &str,
        write: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let injects = |fault| self.world.lock().injects(identity, fault);
        // Computing takes no simulated time, so without a delay controllers would always run in the same order.
        let max_delay_ms = if injects(WriteFault::Slow) { 2000 } else { 20 };
        sleep(Duration::from_millis(rand::random_range(1..=max_delay_ms))).await;
        if injects(WriteFault::Refused) {
            return Err(ApiError::new(
                403,
                "Forbidden",
                "a webhook denied the request",
            ));
        }
        if injects(WriteFault::RequestLost) {
            return Err(ApiError::timeout_unknown());
        }
        let result = write.await;
        if injects(WriteFault::ResponseLost) {
            return Err(ApiError::timeout_unknown());
        }
        result
    }
}

#[async_trait]
impl<E: Executor> Executor for FaultyExecutor<E> {
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError> {
        // A deferred action is built only when it is applied. Build it now, so that it can be
        // inspected.
        let mut action = match action {
            Action::Deferred(deferred) => deferred.build(),
            action => action,
        };
        let write = async {
            if let Some(invariant) = self.sabotage {
                sabotage::corrupt(&self.world, invariant, identity, &mut action).await?;
            }
            // Some invariants need to know which controller deleted a pod.
            if let Action::Delete { how, .. } = &action {
                let deleters = &mut self.world.lock().deleters;
                deleters.insert(how.uid.to_string(), identity.to_owned());
            }
            self.real.apply(epoch, identity, action).await
        };
        self.with_faults(identity, write).await
    }
}

#[async_trait]
impl<E: Api> Api for FaultyExecutor<E> {
    async fn get(&self, path: &str) -> Result<Value, ApiError> {
        self.real.get(path).await
    }

    async fn put(&self, epoch: Epoch, path: &str, object: &Value) -> Result<(), ApiError> {
        self.with_faults("autoscaler", self.real.put(epoch, path, object))
            .await
    }
}
