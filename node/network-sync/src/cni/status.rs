//! Keeps the node NotReady while its CNI plugins are not ready, and runs their garbage collection.
//!
//! Pods use either Caravel's built-in network or a third-party plugin's network
//! (`has_plugin_network`). `cni.attachments` records the pods that are connected through CNI, and
//! calls the plugins.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_cni::config::ConfigError;
use caravel_cni::{CniError, Network, builtin, netns};
use caravel_host::blocking;
use caravel_node_state::health::{self, Health, Part};
use caravel_supervisor::busy;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Cni;
use crate::shared::warnings::{NodeEvents, Warnings};

const NOT_READY: &str = "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:Network plugin returns error:";
/// The same period at which the kubelet checks its runtime's status.
const PERIOD: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const GC_PERIOD: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
enum StatusError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Plugin(#[from] CniError),
    /// The directory of network namespaces could not be made a shared mount.
    #[error("share {directory}: {source}")]
    Share {
        directory: PathBuf,
        source: io::Error,
    },
    #[error("STATUS has not returned")]
    Timeout,
}

#[derive(Clone)]
pub(crate) struct StatusCheck {
    pub cni: Cni,
    /// The active warnings about invalid CNI configuration files. `prepare` and `run` share them,
    /// so that an invalid file is reported only once.
    pub config_warnings: Arc<Mutex<Warnings>>,
    pub node_events: NodeEvents,
    pub health: watch::Sender<Health>,
}

impl StatusCheck {
    /// Installs or removes the built-in plugin, and runs the first check before the node registers.
    pub async fn prepare(&self) {
        blocking(|| self.install());
        let result = if self.cni.attachments.is_empty() {
            // Do not wait long: the plugin may need its agent pod, which cannot run before this
            // node has started.
            timeout(PERIOD, self.check())
                .await
                .unwrap_or(Err(StatusError::Timeout))
        } else {
            // The node has pods, so this is only a restart of the node's daemon. Skip the plugins'
            // STATUS call.
            self.check_config()
        };
        self.report(result.as_ref().err());
    }

    pub async fn run(self) {
        let mut has_failed = false;
        let mut gc_at = Instant::now();
        loop {
            // The supervisor reports this loop as stalled if the guard lives too long.
            let stall_guard = busy();
            let result = self.check().await;
            // Ignore a single failure, which may be caused by a file that is being written.
            if result.is_ok() || has_failed {
                self.report(result.as_ref().err());
            }
            has_failed = result.is_err();
            // `collect_garbage` returns `None` while a CNI ADD or DEL is running, and is then
            // retried.
            if let Ok(network) = &result
                && gc_at <= Instant::now()
                && let Some(collected) = self.cni.attachments.collect_garbage(network).await
            {
                gc_at = Instant::now() + GC_PERIOD;
                if let Err(error) = collected {
                    tracing::warn!(%error, "the CNI plugins' garbage collection failed");
                }
            }
            drop(stall_guard);
            sleep(if has_failed { RETRY_DELAY } else { PERIOD }).await;
        }
    }

    fn install(&self) {
        let settings = &self.cni.settings;
        let plugins = &settings.cni.plugins;
        let records = settings.data_dir.join(caravel_cni::DIRECTORY);
        if settings.has_plugin_network() {
            // Remove the built-in configuration, or a third-party installer would append its plugin
            // to that configuration.
            builtin::uninstall(plugins);
        } else if let Err(error) = builtin::install_plugin(plugins, &settings.program, &records) {
            tracing::warn!(%error, "other plugins cannot delegate to the built-in network");
        }
    }

    async fn check(&self) -> Result<Network, StatusError> {
        let network = self.check_config()?;
        self.cni.attachments.status(&network).await?;
        Ok(network)
    }

    fn check_config(&self) -> Result<Network, StatusError> {
        let plugins = &self.cni.settings.cni.plugins;
        if !self.cni.settings.has_plugin_network() {
            blocking(|| builtin::install_config(plugins))?;
        }
        let network = self.cni.load();
        let mut invalid = Vec::new();
        if let Err(error @ ConfigError::Invalid { .. }) = &network {
            invalid.push((error.to_string(), "correct or remove the file".to_owned()));
        }
        self.config_warnings
            .lock()
            .set(&self.node_events, "InvalidCNIConfig", invalid);
        blocking(|| netns::prepare(&plugins.netns_dir)).map_err(|source| StatusError::Share {
            directory: plugins.netns_dir.clone(),
            source,
        })?;
        Ok(network?)
    }

    fn report(&self, error: Option<&StatusError>) {
        let problem = error.map(|error| format!("{NOT_READY} {error}"));
        health::report(&self.health, Part::Cni, problem);
    }
}
