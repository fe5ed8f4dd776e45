//! Restarts the controllers at each step of a CA rotation, so that they publish the current CAs.

use caravel_auth::Authority;
use caravel_controllers::{Executor, Settings};
use caravel_store::{Epoch, Store};
use caravel_supervisor::TaskEnded;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct Controllers {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    pub settings: Settings,
    pub authority: Arc<Authority>,
}

impl Controllers {
    pub async fn run(self, epoch: Epoch) -> TaskEnded {
        let mut cas = self.authority.changes();
        loop {
            let current = cas.borrow_and_update().clone();
            let settings = Settings {
                root_ca: current.cluster.bundle(),
                token_key_id: current.tokens.rotated_key_id().map(str::to_owned),
                ..self.settings.clone()
            };
            let controllers = caravel_controllers::run(
                self.store.clone(),
                self.executor.clone(),
                settings,
                epoch,
            );
            tokio::select! {
                ended = controllers => return ended,
                Ok(()) = cas.changed() => {}
            }
        }
    }
}
