//! Keeps the node NotReady while its CNI plugins cannot connect a pod, repeats failed DELs, and runs the plugins' GC (ADR 67).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_cni::config::{self, ConfigError};
use caravel_cni::{Network, builtin, netns};
use caravel_host::blocking;
use caravel_net::Cidrs;
use caravel_network::Attached;
use tokio::time::{Instant, sleep};

use super::warnings::Warnings;
use crate::context::NodeContext;
use crate::machine::health::{self, Part};
use crate::{NetworkMode, NodeConfig};

pub(crate) const PORT_MAPPINGS: &str = "portMappings";
const NOT_READY: &str = "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:Network plugin returns error:";
/// As often as the kubelet checks its runtime.
const PERIOD: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(500);
/// Doubles while a DEL keeps failing.
const FIRST_DELETE_RETRY: Duration = Duration::from_secs(5);
const LONGEST_DELETE_RETRY: Duration = Duration::from_secs(60);
const GC_PERIOD: Duration = Duration::from_secs(3600);
const MAX_REPORTED: usize = 4;

impl NodeContext {
    /// The pod's primary address by the node's own records.
    pub(crate) fn stored_address(&self, uid: &str) -> Option<IpAddr> {
        if self.config.has_plugin_network() {
            return Some(attached(&self.cni.addresses(uid)?, self.config.cluster_cidr)?.ip);
        }
        blocking(|| caravel_network::ipam::stored(&self.config.address_dir(), uid))
    }
}

/// The configuration as it is now. Installers change it at any time.
pub(crate) fn load(config: &NodeConfig) -> Result<Network, ConfigError> {
    let directory = &config.cni.plugins.conf_dir;
    blocking(|| {
        if config.has_plugin_network() {
            config::first(directory)
        } else {
            config::chained(directory)
        }
    })
}

/// The address in the cluster's primary family comes first.
pub(crate) fn attached(addresses: &[IpAddr], cluster: Cidrs) -> Option<Attached> {
    let mut ordered = addresses.to_vec();
    ordered.sort_by_key(|ip| ip.is_ipv4() != cluster.primary().addr().is_ipv4());
    Some(Attached {
        ip: *ordered.first()?,
        second_ip: ordered.get(1).copied(),
    })
}

/// Checks the plugins once, and returns the task that goes on. `None` for a node that has nothing to do with plugins.
pub(crate) async fn start(context: Arc<NodeContext>) -> Option<impl Future<Output = ()>> {
    let is_used = context.config.cni.mode != NetworkMode::Builtin;
    if !is_used && context.cni.is_empty() {
        return None;
    }
    let mut warnings = Warnings::default();
    if is_used {
        blocking(|| install(&context.config));
        // A node that runs pods has only restarted its daemon.
        let first = check(&context, &mut warnings, context.cni.is_empty());
        // The plugin's own agent may be a pod that waits for this node's start.
        let first = tokio::time::timeout(PERIOD, first).await;
        let first = first.unwrap_or_else(|_| Err(format!("{NOT_READY} STATUS has not returned")));
        health::report(&context.health, Part::Cni, first.err());
    }
    Some(async move {
        if is_used {
            tokio::join!(
                keep_checking(&context, warnings),
                keep_deleting(&context),
                Box::pin(super::datapath::keep(&context))
            );
        } else {
            keep_deleting(&context).await;
        }
    })
}

fn install(config: &NodeConfig) {
    let settings = &config.cni.plugins;
    let records = config.data_dir.join(caravel_cni::DIRECTORY);
    if config.has_plugin_network() {
        // Installers would chain onto it.
        builtin::uninstall(settings);
    } else if let Err(error) = builtin::install_plugin(settings, &config.program, &records) {
        tracing::warn!(%error, "other plugins cannot delegate to the built-in network");
    }
}

/// Without `asks_plugins`, reads only the configuration.
async fn check(
    context: &NodeContext,
    warnings: &mut Warnings,
    asks_plugins: bool,
) -> Result<Network, String> {
    let not_ready = |error: &dyn std::fmt::Display| format!("{NOT_READY} {error}");
    let settings = &context.config.cni.plugins;
    if !context.config.has_plugin_network() {
        blocking(|| builtin::install_config(settings)).map_err(|error| not_ready(&error))?;
    }
    let network = load(&context.config);
    let invalid = network
        .as_ref()
        .err()
        .filter(|error| matches!(error, ConfigError::Invalid { .. }));
    let invalid = invalid.map(|error| (error.to_string(), "correct or remove the file".to_owned()));
    warnings.set(context, "InvalidCNIConfig", Vec::from_iter(invalid));
    blocking(|| netns::prepare(&settings.netns_dir))
        .map_err(|error| not_ready(&format!("share {}: {error}", settings.netns_dir.display())))?;
    let network = network.map_err(|error| not_ready(&error))?;
    if asks_plugins {
        context
            .cni
            .status(&network)
            .await
            .map_err(|error| not_ready(&error))?;
    }
    Ok(network)
}

async fn keep_checking(context: &NodeContext, mut warnings: Warnings) {
    let (mut has_failed, mut gc_at) = (false, Instant::now());
    loop {
        let checked = check(context, &mut warnings, true).await;
        // One failure may be a file that is being written.
        let is_established = std::mem::replace(&mut has_failed, checked.is_err());
        if checked.is_ok() || is_established {
            health::report(&context.health, Part::Cni, checked.as_ref().err().cloned());
        }
        if let Ok(network) = &checked
            && gc_at <= Instant::now()
            && let Some(collected) = context.cni.collect_garbage(network).await
        {
            gc_at = Instant::now() + GC_PERIOD;
            if let Err(error) = collected {
                tracing::warn!(%error, "the CNI plugins' garbage collection failed");
            }
        }
        sleep(if has_failed { RETRY } else { PERIOD }).await;
    }
}

async fn keep_deleting(context: &NodeContext) {
    let (mut warnings, mut pause) = (Warnings::default(), FIRST_DELETE_RETRY);
    loop {
        let failures = context.cni.retry_deletions().await;
        pause = if failures.is_empty() {
            FIRST_DELETE_RETRY
        } else {
            LONGEST_DELETE_RETRY.min(pause * 2)
        };
        let remedy = "repair the plugin; the node tries again for about 100 minutes";
        let reported = failures.iter().take(MAX_REPORTED).map(|(pod, error)| {
            (
                format!("the network of the pod {pod} is not deleted: {error}"),
                remedy.to_owned(),
            )
        });
        warnings.set(context, "FailedCNIDelete", reported.collect());
        sleep(pause).await;
    }
}
