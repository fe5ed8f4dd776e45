//! The settings of the built-in admission plugins.

/// The cluster settings that admission plugins read. The default is upstream's behaviour.
#[derive(Clone, Copy, Debug, Default)]
pub struct AdmissionSettings {
    /// The seconds that a pod stays on a failed node, unless it has its own toleration.
    pub toleration_seconds: Option<i64>,
    /// The seconds without a heartbeat after which a node counts as failed.
    pub node_grace_seconds: Option<i64>,
    /// Each new service account gets a token Secret that its pods mount, as before Kubernetes 1.24.
    pub legacy_token_secrets: bool,
    /// Enables the admission plugin DenyServiceExternalIPs.
    pub deny_service_external_ips: bool,
    /// The cluster's pod CIDRs. A Service with an external IP in them gets a warning.
    pub cluster_cidr: Option<caravel_net::Cidrs>,
    /// This server's port. A Service that uses it on an external IP gets a warning.
    pub api_port: Option<u16>,
}
