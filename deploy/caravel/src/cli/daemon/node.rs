//! The flags of `caravel node`. [`NodeSettings`] has those that `caravel up`, which runs a server
//! and a node in one process, accepts too. [`NodeArgs`] adds the flags that say which cluster to
//! join.

use anyhow::Context as _;
use clap::{ArgAction, Args};
use k8s_openapi::api::core::v1::Taint;
use std::net::IpAddr;
use std::path::PathBuf;

#[derive(Args, Debug, Clone)]
pub struct NodeArgs {
    /// URL of a server to join, as https://ADDRESS:6443. Several are tried in order. Required on the first start.
    #[arg(
        long,
        env = "CARAVEL_SERVER",
        value_delimiter = ',',
        value_name = "URL"
    )]
    pub server: Vec<String>,
    /// Join token, from `caravel token create`, or a secret that the servers were given. Required on the first start.
    #[arg(long, env = "CARAVEL_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// File containing the join token.
    #[arg(
        long,
        env = "CARAVEL_TOKEN_FILE",
        value_name = "FILE",
        conflicts_with = "token"
    )]
    pub token_file: Option<PathBuf>,
    /// Exchange image layers with other nodes, even if the servers do not set this for all.
    #[arg(long, env = "CARAVEL_EMBEDDED_REGISTRY")]
    pub embedded_registry: bool,
    #[command(flatten)]
    pub upgrade: crate::cli::upgrade::RemoteUpgradeArgs,
    #[command(flatten)]
    pub settings: NodeSettings,
}

/// A node's settings, other than the server that it joins.
#[derive(Args, Debug, Clone)]
pub struct NodeSettings {
    /// Name of this node. Default: the hostname at the first start.
    #[arg(long, env = "CARAVEL_NODE_NAME", value_parser = |name: &str| anyhow::Ok(name.to_ascii_lowercase()))]
    pub node_name: Option<String>,
    /// IP address at which other machines reach this node, or one of each IP family. Default: the address from which it reaches its
    /// server, or else that of the default route.
    #[arg(long, env = "CARAVEL_NODE_IP", value_delimiter = ',', action = ArgAction::Set)]
    pub node_ip: Vec<IpAddr>,
    /// Public IP address of this node, or one of each IP family. LoadBalancer Services and Ingresses are published at it.
    #[arg(long, env = "CARAVEL_NODE_EXTERNAL_IP", value_name = "IP", value_delimiter = ',', action = ArgAction::Set, value_parser = parse_external_ip)]
    pub node_external_ip: Vec<IpAddr>,
    /// Network interface whose address is the default for `node-ip` and `advertise-address`.
    #[arg(
        long,
        env = "CARAVEL_NODE_INTERFACE",
        visible_alias = "flannel-iface",
        value_name = "NAME"
    )]
    pub node_interface: Option<String>,
    /// Labels of the node, as KEY=VALUE.
    #[arg(
        long,
        env = "CARAVEL_NODE_LABEL",
        value_delimiter = ',',
        value_name = "KEY=VALUE",
        value_parser = parse_label
    )]
    pub node_label: Vec<(String, String)>,
    /// Taints to register the node with, as `KEY[=VALUE]:EFFECT`. Applied at the first registration only.
    #[arg(
        long,
        env = "CARAVEL_NODE_TAINT",
        value_delimiter = ',',
        value_name = "KEY=VALUE:EFFECT",
        value_parser = parse_taint
    )]
    pub node_taint: Vec<Taint>,
    /// With `external`, a new Node takes no pods until a cloud controller manager has initialized it.
    #[arg(long, env = "CARAVEL_CLOUD_PROVIDER", value_parser = ["external"])]
    pub cloud_provider: Option<String>,
    /// ID of this machine at its cloud provider, for the Node's spec.providerID. Default: the cloud controller manager sets it.
    #[arg(long, env = "CARAVEL_PROVIDER_ID", value_name = "ID")]
    pub provider_id: Option<String>,
    /// Directory for the node's images, containers, certificates and local-path volumes.
    #[arg(
        long = "node-data-dir",
        env = "CARAVEL_NODE_DATA_DIR",
        default_value = "/var/lib/caravel/node"
    )]
    pub node_data_dir: PathBuf,
    /// Additional directories whose image archives the node imports.
    #[arg(
        long,
        env = "CARAVEL_IMAGE_DIR",
        value_delimiter = ',',
        value_name = "DIR"
    )]
    pub image_dir: Vec<PathBuf>,
    /// Disk usage of the image file system, in percent, above which unused images are garbage collected.
    #[arg(long, env = "CARAVEL_IMAGE_GC_HIGH_THRESHOLD", default_value_t = 85, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub image_gc_high_threshold: u8,
    /// Disk usage of the image file system, in percent, at which image garbage collection stops.
    #[arg(long, env = "CARAVEL_IMAGE_GC_LOW_THRESHOLD", default_value_t = 80, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub image_gc_low_threshold: u8,
    /// File with registry mirrors and credentials.
    #[arg(
        long,
        env = "CARAVEL_REGISTRIES",
        default_value = "/etc/caravel/registries.yaml"
    )]
    pub registries: PathBuf,
    /// The value of `--embedded-registry`, which `node` and `up` each declare themselves.
    #[arg(skip)]
    pub embedded_registry: bool,
    /// Whether this process also runs a server. `caravel node` clears it.
    #[arg(skip = true)]
    pub has_server: bool,
    #[command(flatten)]
    pub images: crate::cli::daemon::image_flags::ImageFlags,
    /// Parent cgroup of all pods.
    #[arg(long, env = "CARAVEL_CGROUP_PARENT", default_value = "/caravel")]
    pub cgroup_parent: String,
    #[command(flatten)]
    pub cni: super::cni::CniArgs,
    /// Name of the bridge that pods attach to, at most 15 bytes.
    #[arg(long, env = "CARAVEL_BRIDGE", default_value = "caravel0")]
    pub bridge: String,
    /// Maximum MTU of the pod network, in bytes. Pods get less where the node's interface or VXLAN needs it.
    #[arg(long, env = "CARAVEL_MTU", default_value_t = 1500)]
    pub mtu: u32,
    /// UDP port of VXLAN. Use the same on all nodes.
    #[arg(long, env = "CARAVEL_VXLAN_PORT", default_value_t = 8472, value_parser = clap::value_parser!(u16).range(1..))]
    pub vxlan_port: u16,
    /// UDP port of WireGuard, if the servers set pod-encryption. Nodes behind one NAT that forwards it need a different one each.
    #[arg(long, env = "CARAVEL_WIREGUARD_PORT", default_value_t = 51820, value_parser = clap::value_parser!(u16).range(1..))]
    pub wireguard_port: u16,
    /// Stay Ready, with a warning, when the host's firewall blocks pods from reaching DNS, the API or each other.
    #[arg(long, env = "CARAVEL_ALLOW_BLOCKED_PODS")]
    pub allow_blocked_pods: bool,
    /// Do not probe the other nodes. This node then sends traffic to a dead node until it is NotReady, and resets no connections.
    #[arg(long, env = "CARAVEL_DISABLE_PEER_PROBES")]
    pub disable_peer_probes: bool,
    /// Resolver file for pods with dnsPolicy Default. Cluster DNS forwards external names to its nameservers.
    #[arg(long, env = "CARAVEL_RESOLV_CONF", default_value = "/etc/resolv.conf")]
    pub resolv_conf: PathBuf,
    /// Port of the node's local load balancer, through which the node and its pods reach a ready API server.
    #[arg(long, env = "CARAVEL_BALANCER_PORT", default_value_t = 6444)]
    pub balancer_port: u16,
    #[command(flatten)]
    pub dns: super::resident::DnsPortArgs,
    #[command(flatten)]
    pub memory_limits: super::resident::MemoryLimitArgs,
    /// Directory of static pod manifests.
    #[arg(
        long,
        env = "CARAVEL_POD_MANIFEST_PATH",
        value_name = "DIR",
        default_value = "/etc/caravel/static-pods"
    )]
    pub pod_manifest_path: PathBuf,
    /// URL of static pod manifests, polled every 20 seconds.
    #[arg(
        long,
        env = "CARAVEL_MANIFEST_URL",
        value_name = "URL",
        hide_env_values = true
    )]
    pub manifest_url: Option<url::Url>,
    /// Keep an encrypted copy of the API objects that this node's pods need, and run them from it when the node starts without a
    /// server. Switching it off deletes the copy.
    #[arg(long, env = "CARAVEL_OFFLINE_CACHE")]
    pub offline_cache: bool,
    /// Resources reserved for the system, such as `cpu=500m,memory=1Gi`: cpu, memory, ephemeral-storage and pid.
    #[arg(
        long,
        env = "CARAVEL_SYSTEM_RESERVED",
        value_delimiter = ',',
        value_name = "RESOURCE=QUANTITY"
    )]
    pub system_reserved: Vec<caravel_agent::Reservation>,
    /// Resources reserved for Caravel's own processes. They are added to --system-reserved. Under `up`, if neither has memory, a
    /// tenth of it is reserved.
    #[arg(
        long,
        env = "CARAVEL_KUBE_RESERVED",
        value_delimiter = ',',
        value_name = "RESOURCE=QUANTITY"
    )]
    pub kube_reserved: Vec<caravel_agent::Reservation>,
    #[command(flatten)]
    pub eviction: crate::cli::daemon::eviction::EvictionArgs,
    #[command(flatten)]
    pub log_retention: crate::cli::logs::LogRetentionArgs,
    /// Total time for pods to terminate when the machine shuts down. 0s disables graceful node shutdown.
    #[arg(long, env = "CARAVEL_SHUTDOWN_GRACE_PERIOD", value_name = "DURATION", default_value = "1m30s", value_parser = crate::cli::duration::parse)]
    pub shutdown_grace_period: std::time::Duration,
    #[command(flatten)]
    pub fencing: crate::cli::daemon::fencing::FencingArgs,
    /// Maximum number of processes and threads in one pod. -1: no limit. Default: a quarter of what the kernel allows.
    #[arg(long, env = "CARAVEL_POD_MAX_PIDS", allow_negative_numbers = true)]
    pub pod_max_pids: Option<i64>,
    /// Maximum number of pods on this node.
    #[arg(long, env = "CARAVEL_MAX_PODS", default_value_t = 110)]
    pub max_pods: u32,
    /// Unsafe sysctls that pods may set, such as `net.core.somaxconn` or `net.*`. Only namespaced sysctls are accepted:
    /// `kernel.shm*`, `kernel.msg*`, `kernel.sem`, `fs.mqueue.*`, `net.*`.
    #[arg(
        long,
        env = "CARAVEL_ALLOWED_UNSAFE_SYSCTLS",
        value_delimiter = ',',
        value_name = "NAME"
    )]
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Port of the kubelet API (logs, exec, metrics).
    #[arg(long, env = "CARAVEL_KUBELET_PORT", default_value_t = 10250)]
    pub kubelet_port: u16,
}

fn parse_external_ip(text: &str) -> Result<IpAddr, String> {
    let address = text.parse::<IpAddr>().map_err(|error| error.to_string())?;
    let address = address.to_canonical();
    if address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        return Err("other machines cannot reach a node at this address".into());
    }
    Ok(address)
}

fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) = text.trim().split_once('=').context("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_taint(text: &str) -> anyhow::Result<Taint> {
    const EXPECTED: &str =
        "expected KEY[=VALUE]:EFFECT, where EFFECT is NoSchedule, PreferNoSchedule or NoExecute";
    let (key_and_value, effect) = text.trim().rsplit_once(':').context(EXPECTED)?;
    let (key, value) = match key_and_value.split_once('=') {
        Some((key, value)) => (key, Some(value.to_owned())),
        None => (key_and_value, None),
    };
    anyhow::ensure!(
        !key.is_empty() && ["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect),
        EXPECTED
    );
    Ok(Taint {
        key: key.to_owned(),
        value,
        effect: effect.to_owned(),
        time_added: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taints_and_labels() {
        for (text, expected) in [
            ("a=b:NoSchedule", Some(("a", Some("b"), "NoSchedule"))),
            ("x.io/a:NoExecute", Some(("x.io/a", None, "NoExecute"))),
            ("a=b", None),
            ("a:Never", None),
            (":NoSchedule", None),
        ] {
            let found = parse_taint(text).ok();
            assert_eq!(
                found
                    .as_ref()
                    .map(|t| (t.key.as_str(), t.value.as_deref(), t.effect.as_str())),
                expected,
                "{text}"
            );
        }
        assert!(parse_label("a").is_err());
    }
}
