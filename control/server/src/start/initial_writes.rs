//! The writes of a server's start: its chosen secrets, the built-in objects and the join token.
//!
//! The API is normally served only after them. If the disks are full, the server starts without
//! them, so that it can serve reads and accept deletions. They are then retried in the background.

use super::assembly::{Assembly, retry_temporary};
use super::{bootstrap, node_token};
use crate::config::ServerConfig;
use crate::full_disk;
use crate::quorum::join::secrets;
use anyhow::Result;
use caravel_api::Kind as _;
use caravel_apiserver::ApiServer;
use caravel_auth::Authority;
use caravel_client::describe;
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::Namespace;
use std::sync::Arc;
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct InitialWrites {
    api: Arc<ApiServer>,
    config: Arc<ServerConfig>,
    authority: Arc<Authority>,
    /// Whether this start creates the cluster.
    is_new_cluster: bool,
    /// The steps that are left, the next one last. A finished step is not repeated, because it
    /// would raise its warnings again.
    pending: Vec<Step>,
}

#[derive(Clone, Copy)]
enum Step {
    ChosenSecrets,
    BuiltInObjects,
    JoinToken,
}

impl InitialWrites {
    /// The server's replica must have caught up with the leader.
    pub fn new(server: &Assembly) -> Self {
        let kube_system = Namespace::resource_type().key("", "kube-system");
        Self {
            api: server.api.clone(),
            config: Arc::new(server.config.clone()),
            authority: server.authority.clone(),
            is_new_cluster: server.api.store().snapshot().entry(&kube_system).is_none(),
            pending: vec![Step::JoinToken, Step::BuiltInObjects, Step::ChosenSecrets],
        }
    }

    /// Runs the pending steps, and stops at one that finds the disk full.
    pub async fn attempt(&mut self) -> Result<()> {
        while let Some(step) = self.pending.last().copied() {
            let Self { api, config, .. } = &*self;
            let ca = self.authority.ca_pem();
            let run = || match step {
                Step::ChosenSecrets => secrets::store_configured(api.store(), config).boxed(),
                Step::BuiltInObjects => bootstrap::bootstrap(api, config, &self.authority).boxed(),
                Step::JoinToken => {
                    node_token::reconcile(api, config, self.is_new_cluster, &ca).boxed()
                }
            };
            let result = retry_temporary(run).await;
            match result {
                Err(error) if full_disk::is_cause_of(&error) => {
                    tracing::debug!("a write of the start is postponed: {}", describe(&error));
                    return Ok(());
                }
                result => result?,
            }
            self.pending.pop();
        }
        Ok(())
    }

    /// Retries the postponed steps until all have succeeded.
    pub async fn finish(mut self) -> Result<()> {
        while !self.pending.is_empty() {
            tokio::time::sleep(RETRY_DELAY).await;
            self.attempt().await?;
        }
        Ok(())
    }
}
