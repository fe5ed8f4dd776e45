//! The flags for CNI plugins.

use caravel_agent::{CniConfig, NetworkMode};
use clap::{Args, ValueEnum};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Args, Debug, Clone)]
pub struct CniArgs {
    /// Pod network implementation. Running pods restart when this changes to or from `cni`.
    #[arg(long, env = "CARAVEL_POD_NETWORK", value_enum, default_value_t = PodNetwork::Builtin)]
    pub pod_network: PodNetwork,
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
    /// Disable the built-in Service proxy, for a CNI plugin or a kube-proxy that replaces it. Needs `pod-network: cni`.
    #[arg(long, env = "CARAVEL_DISABLE_KUBE_PROXY")]
    pub disable_kube_proxy: bool,
    /// Disable the built-in NetworkPolicy enforcement, for a CNI plugin that has its own. Needs `pod-network: cni` or `chained`.
    #[arg(long, env = "CARAVEL_DISABLE_NETWORK_POLICY")]
    pub disable_network_policy: bool,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodNetwork {
    /// The built-in network. CNI files on the machine are ignored.
    Builtin,
    /// The built-in network, and the CNI plugins that are chained onto it.
    Chained,
    /// The plugins of the first configuration in cni-conf-dir.
    Cni,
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

    pub fn config(&self) -> anyhow::Result<CniConfig> {
        let mode = match self.pod_network {
            PodNetwork::Builtin => NetworkMode::Builtin,
            PodNetwork::Chained => NetworkMode::Chained,
            PodNetwork::Cni => NetworkMode::Cni,
        };
        anyhow::ensure!(
            !self.disable_kube_proxy || mode == NetworkMode::Cni,
            "--disable-kube-proxy needs `pod-network: cni`: the built-in network has its own Services"
        );
        anyhow::ensure!(
            !self.disable_network_policy || mode != NetworkMode::Builtin,
            "--disable-network-policy needs `pod-network: cni` or `chained`: nothing else would enforce policies"
        );
        anyhow::ensure!(
            !self.cni_timeout.is_zero(),
            "--cni-timeout must be more than 0s"
        );
        Ok(CniConfig {
            mode,
            plugins: self.plugins(),
            services: !self.disable_kube_proxy,
            network_policy: !self.disable_network_policy,
        })
    }
}
