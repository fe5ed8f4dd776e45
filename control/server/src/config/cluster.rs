//! Declares the cluster-wide settings (ADR 99).
//!
//! One declaration gives a setting its field in `ClusterSettings`, its flag, its environment
//! variable, its key in the configuration file, its default, and its row in
//! `docs/reference/cli.md`:
//!
//! ```text
//! /// The help text.
//! name: Type = default, Kind, "PLACEHOLDER"[, parser];
//! ```
//!
//! The cluster stores each value, and servers inherit it. [`Kind`] says how:
//!
//! - `Changeable`: a server takes the stored value when it starts.
//! - `Early`: like `Changeable`, but the value is needed before the datastore opens, so it is
//!   cached in a file.
//! - `Fixed`: the value cannot change while existing objects depend on it.
//! - `Annotation`: the value is stored in an annotation, so that nodes can watch it.
//! - `Node`: nodes inherit the value, unless they have their own.

use super::declare::{Declaration, InvalidValue, Kind, Values, declare, parsed};
use super::duration;
use super::value::{Parser, Value, choices};
use caravel_api::Selector;
use caravel_apiserver::AdmissionSettings;
use caravel_auth::token::IssuerConfig;
use caravel_controllers::Settings;
use caravel_controllers::autoscaling::Tuning;
use caravel_net::{Cidrs, Pool};
use caravel_store::Timing;
use clap::ValueEnum;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::time::Duration;

declare! {
    /// CIDR of pod IPs. Each node gets a /24 of it, or a /64. For dual stack, one CIDR of each IP family, the primary one first.
    cluster_cidr: Cidrs = "10.42.0.0/16", Fixed, "CIDR";
    /// CIDR of Service cluster IPs, in the same IP families as --cluster-cidr.
    service_cidr: Cidrs = "10.43.0.0/16", Fixed, "CIDR";
    /// DNS domain of the cluster.
    cluster_domain: String = "cluster.local", Fixed, "DOMAIN";
    /// Interval of the Raft leader's heartbeats. A bare number is milliseconds.
    heartbeat_interval: u64 = Timing::HEARTBEAT_MS, Early, "DURATION", duration::milliseconds;
    /// Base election timeout. A bare number is milliseconds. A follower starts an election after 2.5 to 3 times this without a heartbeat,
    /// and up to 3 s later if the leader is distant.
    election_timeout: u64 = Timing::ELECTION_MS, Early, "DURATION", duration::milliseconds;
    /// Virtual IP of the API: an unused address on the servers' network, held by one server with quorum, for kubeconfigs and joining.
    api_address: Option<IpAddr> = "", Early, "IP";
    /// Port range of NodePort Services, as FIRST-LAST.
    service_node_port_range: RangeInclusive<u16> = "30000-32767", Changeable, "RANGE";
    /// Built-in components to turn off.
    disable: BTreeSet<Component> = "", Changeable, "COMPONENT";
    /// Unused addresses on the nodes' network for LoadBalancer Services, as CIDRs or FIRST-LAST.
    /// Default: Services get the addresses of the nodes.
    load_balancer_pool: Vec<Pool> = "", Changeable, "RANGE";
    /// Label selector for the nodes that serve Ingresses and get their TLS keys, such as node-role.kubernetes.io/ingress. Default: all nodes.
    ingress_node_selector: Selector = "", Changeable, "SELECTOR";
    /// Let all nodes get image layers from each other before they pull from a registry.
    embedded_registry: bool = false, Changeable, "";
    /// Encrypt pod traffic between nodes, which also connects nodes behind NAT.
    pod_encryption: PodEncryption = "none", Annotation, "PROTOCOL";
    /// Pod network implementation. Running pods restart when this changes to or from `cni`.
    pod_network: PodNetwork = "builtin", Node, "NETWORK";
    /// When pod traffic between nodes uses VXLAN.
    overlay: Overlay = "auto", Node, "WHEN";
    /// Disable the built-in Service proxy, for a CNI plugin or a kube-proxy that replaces it. Needs `pod-network: cni`.
    disable_kube_proxy: bool = false, Node, "";
    /// Disable the built-in NetworkPolicy enforcement. Policies then have no effect, unless a CNI plugin enforces them.
    disable_network_policy: bool = false, Node, "";
    /// How quickly the pods of a failed node are replaced.
    node_failure_profile: FailureProfile = "default", Changeable, "PROFILE";
    /// Time without a heartbeat after which a node becomes Unknown, such as 40s. A bare number is seconds. Overrides --node-failure-profile.
    node_monitor_grace_period: Option<i64> = "", Changeable, "DURATION", grace_period;
    /// Admission plugins to enable in addition to the default ones.
    enable_admission_plugins: BTreeSet<AdmissionPlugin> = "", Changeable, "PLUGIN";
    /// Create a non-expiring token Secret for each new ServiceAccount, as Kubernetes did before 1.24.
    legacy_token_secrets: bool = false, Changeable, "";
    /// Issuer (iss) of service account tokens. Further values are additional audiences of the API. Default: https://kubernetes.default.svc.cluster.local.
    service_account_issuer: Vec<String> = "", Changeable, "URL";
    /// Public URL of the keys that verify service account tokens, for the OIDC discovery document. Default: /openid/v1/jwks below the issuer.
    service_account_jwks_uri: Option<String> = "", Changeable, "URL";
    /// Number of Succeeded and Failed pods to keep; any more are deleted. 0 keeps all.
    terminated_pod_gc_threshold: usize = Settings::TERMINATED_POD_THRESHOLD, Changeable, "COUNT";
    /// Fraction by which a metric may differ from its target before an autoscaler scales.
    horizontal_pod_autoscaler_tolerance: f64 = "0.1", Changeable, "RATIO", tolerance;
    /// How often each HorizontalPodAutoscaler is evaluated, such as 15s or 1m30s.
    horizontal_pod_autoscaler_sync_period: Duration = "15s", Changeable, "DURATION", sync_period;
    /// Scale-down stabilization window: an autoscaler keeps the highest replica count recommended within this time.
    horizontal_pod_autoscaler_downscale_stabilization: Duration = "5m0s", Changeable, "DURATION";
    /// Autoscalers treat a pod that becomes unready within this time after its start as never having been ready.
    horizontal_pod_autoscaler_initial_readiness_delay: Duration = "30s", Changeable, "DURATION";
    /// For this long after a pod starts, autoscalers count its CPU usage only while it is ready.
    horizontal_pod_autoscaler_cpu_initialization_period: Duration = "5m0s", Changeable, "DURATION";
}

// Lets these enums be used as the values of settings.
choices!(
    Component,
    PodEncryption,
    PodNetwork,
    Overlay,
    FailureProfile,
    AdmissionPlugin
);

/// The stored text lists components in this order, so a new one comes last.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    #[value(alias = "traefik")]
    Ingress,
    #[value(alias = "servicelb")]
    LoadBalancer,
    #[value(alias = "coredns")]
    Dns,
    LocalStorage,
    MetricsServer,
    CustomMetrics,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodEncryption {
    Wireguard,
    None,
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

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overlay {
    /// Only between nodes on different network segments.
    Auto,
    /// Also between nodes on the same network segment, for networks that drop packets with pod IPs.
    Always,
    /// Never: every node must reach the others' pods by a direct route.
    Never,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureProfile {
    /// Kubernetes' timing: a node becomes Unknown after 50 s, and its pods are evicted 300 s later.
    Default,
    /// A node becomes Unknown after 10 s, and its pods are evicted 2 s later. For a reliable local network.
    Fast,
}

/// The admission plugins that are off by default.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AdmissionPlugin {
    /// Refuses new externalIPs of Services. Existing ones stay.
    #[value(name = "DenyServiceExternalIPs")]
    DenyServiceExternalIps,
}

fn grace_period(text: &str) -> Result<Option<i64>, String> {
    if text.is_empty() {
        return Ok(None);
    }
    duration::seconds(text)
        .map(Some)
        .map_err(|error| error.to_string())
}

fn sync_period(text: &str) -> Result<Duration, String> {
    let period = Duration::parse(text)?;
    if period < Duration::from_secs(1) {
        return Err("must be at least 1s".to_owned());
    }
    Ok(period)
}

fn tolerance(text: &str) -> Result<f64, String> {
    let ratio = text.parse::<f64>().ok();
    let ratio = ratio.filter(|ratio| ratio.is_finite() && *ratio >= 0.0);
    ratio.ok_or_else(|| "expected a number such as 0.1, not below 0".to_owned())
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self::from_values(&Values::new()).expect("the declared defaults are valid")
    }
}

impl ClusterSettings {
    pub fn is_enabled(&self, component: Component) -> bool {
        !self.disable.contains(&component)
    }

    /// The pools of the built-in load balancer, or `None` if it is disabled.
    pub(crate) fn load_balancer(&self) -> Option<&[Pool]> {
        let is_enabled = self.is_enabled(Component::LoadBalancer);
        is_enabled.then_some(self.load_balancer_pool.as_slice())
    }

    /// The value of the annotation that nodes watch.
    pub(crate) fn encryption_annotation(&self) -> String {
        self.pod_encryption.text()
    }

    pub(crate) fn admission(&self) -> AdmissionSettings {
        // The timing of `FailureProfile::Fast`.
        const FAST_TOLERATION_SECONDS: i64 = 2;
        const FAST_NODE_GRACE_SECONDS: i64 = 10;
        let is_fast = self.node_failure_profile == FailureProfile::Fast;
        let profile_grace_seconds = is_fast.then_some(FAST_NODE_GRACE_SECONDS);
        let plugins = &self.enable_admission_plugins;
        AdmissionSettings {
            toleration_seconds: is_fast.then_some(FAST_TOLERATION_SECONDS),
            node_grace_seconds: self.node_monitor_grace_period.or(profile_grace_seconds),
            legacy_token_secrets: self.legacy_token_secrets,
            deny_service_external_ips: plugins.contains(&AdmissionPlugin::DenyServiceExternalIps),
            cluster_cidr: Some(self.cluster_cidr),
            api_port: None,
        }
    }

    pub(crate) fn service_accounts(&self) -> IssuerConfig {
        IssuerConfig {
            issuers: self.service_account_issuer.clone(),
            jwks_uri: self.service_account_jwks_uri.clone(),
        }
    }

    pub(crate) fn autoscaler(&self) -> Tuning {
        Tuning {
            period: self.horizontal_pod_autoscaler_sync_period,
            tolerance: self.horizontal_pod_autoscaler_tolerance,
            downscale_window: self.horizontal_pod_autoscaler_downscale_stabilization,
            readiness_delay: self.horizontal_pod_autoscaler_initial_readiness_delay,
            cpu_initialization: self.horizontal_pod_autoscaler_cpu_initialization_period,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_autoscaler_has_upstreams_defaults() {
        assert_eq!(ClusterSettings::default().autoscaler(), Tuning::default());
    }

    #[test]
    fn values_are_stored_as_earlier_releases_stored_them() {
        let delay = "horizontal-pod-autoscaler-initial-readiness-delay";
        // `stored` is `None` if the value is refused.
        for (name, given, stored) in [
            ("election-timeout", "1s", Some("1000")),
            ("node-monitor-grace-period", "1m", Some("60")),
            (
                "disable",
                "servicelb,ingress",
                Some("ingress,load-balancer"),
            ),
            // An unknown item of a list is dropped, because a later release may have stored it.
            ("disable", "of-a-later-release,ingress", Some("ingress")),
            ("service-node-port-range", "1 - 2", Some("1-2")),
            ("service-node-port-range", "2-1", None),
            (delay, "5m0s", Some("300s")),
            (delay, "500ms", Some("0.5s")),
            // The rounding error of a floating-point number is kept as it is.
            (delay, "1.1400000000000001s", Some("1.1400000000000001s")),
            (delay, "-5s", None),
            // This setting needs a unit.
            (delay, "5", None),
            ("horizontal-pod-autoscaler-sync-period", "0s", None),
            ("horizontal-pod-autoscaler-tolerance", "NaN", None),
            ("horizontal-pod-autoscaler-tolerance", "-1", None),
        ] {
            let declared = DECLARATIONS.iter().find(|declared| declared.name == name);
            let to_stored_form = declared.unwrap().canonical;
            let found = to_stored_form(given).ok();
            assert_eq!(found.as_deref(), stored, "{name}: {given}");
        }
    }
}
