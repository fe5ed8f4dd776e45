//! The flags for CNI plugins.

use super::cluster_wide::NetworkArgs;
use caravel_agent::{CniConfig, NetworkMode};
use caravel_server::settings::{ClusterSettings, Component, PodNetwork};
use clap::Args;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Args, Debug, Clone)]
pub struct CniArgs {
    #[command(flatten)]
    pub network: NetworkArgs,
    /// Directory of CNI network configurations.
    #[arg(
        long,
        env = "CARAVEL_CNI_CONF_DIR",
        value_name = "DIR",
        default_value = "/etc/cni/net.d"
    )]
    pub cni_conf_dir: PathBuf,
    /// Directories of CNI plugins, searched in order.
    #[arg(long, env = "CARAVEL_CNI_BIN_DIR", value_name = "DIR", value_delimiter = ',', default_values = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"])]
    pub cni_bin_dir: Vec<PathBuf>,
    /// Time after which a CNI plugin's ADD or DEL is killed.
    #[arg(long, env = "CARAVEL_CNI_TIMEOUT", value_name = "DURATION", default_value = "2m", value_parser = crate::cli::duration::parse)]
    pub cni_timeout: Duration,
}

impl CniArgs {
    pub fn plugins(&self) -> caravel_cni::Settings {
        caravel_cni::Settings {
            conf_dir: self.cni_conf_dir.clone(),
            bin_dirs: self.cni_bin_dir.clone(),
            netns_dir: caravel_cni::netns::DIRECTORY.into(),
            timeout: self.cni_timeout,
        }
    }

    /// Validates the flags before the node knows the settings that it inherits from the servers.
    /// The check pretends that the node inherits `pod-network=cni`, because that value allows every
    /// other setting.
    pub fn check(&self) -> anyhow::Result<()> {
        self.config(&self.network.resolve("pod-network=cni")?)
            .map(drop)
    }

    pub fn config(&self, network: &ClusterSettings) -> anyhow::Result<CniConfig> {
        let mode = match network.pod_network {
            PodNetwork::Builtin => NetworkMode::Builtin,
            PodNetwork::Chained => NetworkMode::Chained,
            PodNetwork::Cni => NetworkMode::Cni,
        };
        anyhow::ensure!(
            !network.disable_kube_proxy || mode == NetworkMode::Cni,
            "--disable-kube-proxy needs `pod-network: cni`: the built-in network has its own Services"
        );
        anyhow::ensure!(
            !self.cni_timeout.is_zero(),
            "--cni-timeout must be more than 0s"
        );
        Ok(CniConfig {
            mode,
            plugins: self.plugins(),
            services: !network.disable_kube_proxy,
            network_policy: !network.disable_network_policy,
            dns: network.is_enabled(Component::Dns),
        })
    }
}
