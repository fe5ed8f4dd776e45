//! Runs the controllers, and restarts them whenever the cluster's CAs or its token key change.
//! Controllers copy these into objects such as `kube-root-ca.crt`, and read them only at their
//! start.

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
    /// Runs the controllers until one of their tasks exits. `epoch` is this leader's term, and
    /// their writes are refused once it has ended.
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
