//! The server's flags on failed nodes and on what new objects are given.

use caravel_server::AdmissionSettings;
use clap::{Args, ValueEnum};

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Profile {
    /// Kubernetes' times: a node is Unknown after 50 s, its pods leave 300 s later.
    Default,
    /// 10 s and 2 s: for nodes on a steady local network.
    Fast,
}

#[derive(Args, Clone, Debug)]
pub struct AdmissionArgs {
    /// How soon the pods of a dead node are replaced. The same on all servers.
    #[arg(
        long,
        env = "CARAVEL_NODE_FAILURE_PROFILE",
        value_enum,
        default_value = "default"
    )]
    node_failure_profile: Profile,
    /// Seconds after which a silent node is Unknown, whatever the profile says.
    #[arg(long, env = "CARAVEL_NODE_MONITOR_GRACE_PERIOD")]
    node_monitor_grace_period: Option<i64>,
    /// Give each new service account a token Secret that never expires, as Kubernetes did before 1.24.
    #[arg(long, env = "CARAVEL_LEGACY_TOKEN_SECRETS")]
    legacy_token_secrets: bool,
}

impl AdmissionArgs {
    pub fn into_settings(self) -> AdmissionSettings {
        let fast = self.node_failure_profile == Profile::Fast;
        AdmissionSettings {
            toleration_seconds: fast.then_some(2),
            node_grace_seconds: self.node_monitor_grace_period.or(fast.then_some(10)),
            legacy_token_secrets: self.legacy_token_secrets,
        }
    }
}
