//! The server's flags for node failure detection and admission defaults.

use caravel_server::AdmissionSettings;
use caravel_server::settings::{FAST_GRACE_SECONDS, FAST_TOLERATION_SECONDS};
use clap::{Args, ValueEnum};

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Profile {
    /// Kubernetes' timing: a node becomes Unknown after 50 s, and its pods are evicted 300 s later.
    Default,
    /// A node becomes Unknown after 10 s, and its pods are evicted 2 s later. For a reliable local network.
    Fast,
}

/// The admission plugins that are off by default.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Plugin {
    /// Refuses new externalIPs of Services. Existing ones stay.
    #[value(name = "DenyServiceExternalIPs")]
    DenyServiceExternalIps,
}

#[derive(Args, Clone, Debug)]
pub struct AdmissionArgs {
    /// How quickly the pods of a failed node are replaced.
    #[arg(
        long,
        env = "CARAVEL_NODE_FAILURE_PROFILE",
        value_enum,
        default_value = "default"
    )]
    node_failure_profile: Profile,
    /// Time without a heartbeat after which a node becomes Unknown, such as 40s. A bare number is seconds. Overrides --node-failure-profile.
    #[arg(long, env = "CARAVEL_NODE_MONITOR_GRACE_PERIOD", value_name = "DURATION", value_parser = crate::cli::duration::seconds::<i64>)]
    node_monitor_grace_period: Option<i64>,
    /// Create a non-expiring token Secret for each new ServiceAccount, as Kubernetes did before 1.24.
    #[arg(long, env = "CARAVEL_LEGACY_TOKEN_SECRETS")]
    legacy_token_secrets: bool,
    /// Admission plugins to enable in addition to the default ones.
    #[arg(
        long,
        env = "CARAVEL_ENABLE_ADMISSION_PLUGINS",
        value_enum,
        value_name = "PLUGIN",
        value_delimiter = ','
    )]
    enable_admission_plugins: Vec<Plugin>,
}

impl AdmissionArgs {
    pub fn into_settings(self) -> AdmissionSettings {
        let fast = self.node_failure_profile == Profile::Fast;
        AdmissionSettings {
            toleration_seconds: fast.then_some(FAST_TOLERATION_SECONDS),
            node_grace_seconds: self
                .node_monitor_grace_period
                .or(fast.then_some(FAST_GRACE_SECONDS)),
            legacy_token_secrets: self.legacy_token_secrets,
            deny_service_external_ips: self
                .enable_admission_plugins
                .contains(&Plugin::DenyServiceExternalIps),
            ..AdmissionSettings::default()
        }
    }
}
