//! The settings of the built-in admission plugins.

/// What admission gives to new objects. The default is upstream's behaviour.
#[derive(Clone, Copy, Debug, Default)]
pub struct AdmissionSettings {
    /// Seconds that a pod stays on a failed node unless it says otherwise.
    pub toleration_seconds: Option<i64>,
    /// Seconds after which a silent node counts as failed.
    pub node_grace_seconds: Option<i64>,
    /// Each new service account gets a token Secret that its pods mount, as before Kubernetes 1.24.
    pub legacy_token_secrets: bool,
    /// The admission plugin DenyServiceExternalIPs.
    pub deny_service_external_ips: bool,
    /// The pods' range and this server's port, for warnings about `externalIPs`.
    pub cluster_cidr: Option<caravel_net::Cidrs>,
    pub api_port: Option<u16>,
}
