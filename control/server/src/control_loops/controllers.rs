//! Runs the controllers, and restarts them whenever the cluster's CAs or its key for signing tokens
//! change. The controllers publish the CAs in `kube-root-ca.crt`, and replace the service account
//! tokens that an old key signed. A restart is needed because controllers read their settings only
//! when they start.

use caravel_auth::Authority;
use caravel_controllers::{Executor, Settings};
use caravel_store::{Epoch, Store};
use caravel_supervisor::TaskEnded;
use std::sync::Arc;

#[derive(Clone)]
pub(crate) struct Controllers {
    pub store: Store,
    /// Performs the controllers' writes.
    pub executor: Arc<dyn Executor>,
    pub settings: Settings,
    /// The cluster's CAs and token key.
    pub authority: Arc<Authority>,
}

impl Controllers {
    /// Runs the controllers until one of their tasks exits. `epoch` is this server's term as
    /// leader. The controllers' writes are refused once that term has ended.
    pub async fn run(self, epoch: Epoch) -> TaskEnded {
        let mut authority_changes = self.authority.changes();
        loop {
            let current = authority_changes.borrow_and_update().clone();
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
                Ok(()) = authority_changes.changed() => {}
            }
        }
    }
}
