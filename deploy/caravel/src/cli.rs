//! Every command and flag. Help texts are documentation: they say units, defaults and what a flag is for.

pub(crate) mod acme;
pub(crate) mod admission;
pub(crate) mod audit;
pub(crate) mod autoscaler;
mod certificate;
pub(crate) mod cluster_wide;
pub mod cni;
mod datastore;
mod doctor;
pub(crate) mod duration;
pub(crate) mod eviction;
mod fencing;
pub(crate) mod image_flags;
mod install;
mod kubeconfig;
mod lab;
pub(crate) mod logs;
pub(crate) mod metrics;
mod node;
mod quorum;
mod resident;
pub(crate) mod sign_in;
pub(crate) mod snapshot_s3;
mod ui;
mod upgrade;
mod volume;

pub use certificate::CertificateCommand;
pub use datastore::DatastoreCommand;
pub use doctor::DoctorArgs;
pub use install::{InstallArgs, Part, UninstallArgs};
pub use kubeconfig::{AdminArgs, KubeconfigArgs};
pub use lab::{IpFamily, LabCni, LabCommand, LabDir, LabImageCommand};
pub use node::{NodeArgs, NodeSettings, Overlay};
pub use quorum::{MemberCommand, SnapshotCommand, TokenCommand, TokenRole};
pub use resident::{
    BalancerArgs, ConfinementArgs, DnsArgs, IngressArgs, MemoryLimitArgs, WireGuardArgs,
};
pub use ui::UiArgs;
pub use upgrade::{ApplyArgs, UpgradeCommand};
pub use volume::{ClaimArgs, RecoverArgs, VolumeCommand};

use caravel_store::Timing;
use clap::{ArgAction, Args, Parser, Subcommand, ValueEnum};
use ipnet::IpNet;
use std::net::IpAddr;
use std::path::PathBuf;

#[derive(Parser, Debug)]
#[command(
    name = "caravel",
    version,
    about = "A Kubernetes-compatible cluster in one binary",
    args_override_self = true,
    propagate_version = true
)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
    /// Log filter, such as `info` or `info,caravel=debug`.
    #[arg(long, global = true, env = "CARAVEL_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Write logs as JSON, one object per line.
    #[arg(long, global = true, env = "CARAVEL_LOG_JSON")]
    pub log_json: bool,
    /// Async worker threads of a daemon, and of the daemons that a node starts. Default, or 0: one for each CPU that the affinity
    /// and the cgroup's limit allow, at least 2, and at most 8 except in a server and the Ingress proxy.
    #[arg(long, global = true, env = "CARAVEL_WORKER_THREADS", value_name = "COUNT", value_parser = clap::value_parser!(u16).range(..=1024))]
    pub worker_threads: Option<u16>,
    /// Configuration file. Its keys are flag names. Flags and environment variables take precedence over the file.
    #[arg(
        long,
        global = true,
        env = "CARAVEL_CONFIG",
        value_name = "FILE",
        default_value = "/etc/caravel/config.yaml"
    )]
    pub config: PathBuf,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a server (control plane): API server, datastore, controllers and scheduler.
    Server(Box<ServerArgs>),
    /// Run a node (worker): join a cluster and run its pods on this machine.
    Node(Box<NodeArgs>),
    /// Run a server and a node in one process.
    Up(Box<UpArgs>),
    /// Manage a test cluster of several hosts, in network namespaces on this machine.
    #[command(subcommand)]
    Lab(LabCommand),
    /// Serve cluster DNS on this node (started by the node daemon).
    #[command(hide = true)]
    Dns(DnsArgs),
    /// Serve Ingresses on this node (started by the node daemon).
    #[command(hide = true)]
    Ingress(IngressArgs),
    /// Proxy API connections of this node and its pods to a ready server (started by the node daemon).
    #[command(hide = true)]
    Balancer(BalancerArgs),
    /// Encrypt and relay pod traffic between nodes (started by the node daemon).
    #[command(hide = true, name = "wireguard")]
    WireGuard(WireGuardArgs),
    /// Manage the container images of this node.
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage join tokens.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Back up and restore the cluster's state.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Back up, restore and move local volumes.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// List and delete the objects of a stopped server, even if they do not fit in its memory, or salvage its damaged log.
    #[command(subcommand)]
    Datastore(DatastoreCommand),
    /// Manage the servers of the cluster (Raft members).
    #[command(subcommand)]
    Member(MemberCommand),
    /// List certificates, revoke a machine, and rotate the CA, the service account token key or the encryption key.
    #[command(subcommand)]
    Certificate(CertificateCommand),
    /// Open the web UI in a browser, signed in with a kubeconfig.
    Ui(UiArgs),
    /// Diagnose the cluster and its workloads, and suggest fixes. Exits non-zero if it finds a problem.
    Doctor(DoctorArgs),
    /// Explain, for each node, why a Pending pod cannot be scheduled there and what would help.
    ExplainPending(ExplainPendingArgs),
    /// Search or follow the logs of a pod, a workload or a namespace, including deleted pods. Exits with 3 if lines may be missing.
    Logs(Box<logs::LogsArgs>),
    /// Print the admin kubeconfig, or create one for a user.
    Kubeconfig(KubeconfigArgs),
    /// Check an upgrade, or apply it to the whole cluster.
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Check that this machine has the kernel features and programs that Caravel needs.
    Check(CheckArgs),
    /// Install a server, a node or both: write the configuration file and a systemd unit, and start it.
    Install(InstallArgs),
    /// Remove Caravel from this machine: processes, containers, mounts, network interfaces, firewall rules and files.
    Uninstall(UninstallArgs),
    /// Print a shell completion script.
    Completion {
        /// Shell to print the script for.
        shell: clap_complete::Shell,
    },
    /// Write the man pages of all commands to a directory.
    #[command(hide = true)]
    Manual {
        /// Directory to write to.
        directory: PathBuf,
    },
    /// Print the version.
    Version,
}

impl Command {
    pub fn is_daemon(&self) -> bool {
        matches!(
            self,
            Self::Server(_)
                | Self::Node(_)
                | Self::Up(_)
                | Self::Dns(_)
                | Self::Ingress(_)
                | Self::Balancer(_)
                | Self::WireGuard(_)
                | Self::Lab(LabCommand::Balance { .. })
        )
    }
}

#[derive(Args, Debug)]
pub struct ExplainPendingArgs {
    /// Name of the pod.
    pub pod: String,
    /// Namespace of the pod. Without it, the context's namespace is tried first [default: default].
    #[arg(long, short)]
    pub namespace: Option<String>,
    /// KubeSchedulerConfiguration file that the servers use, if any. On a server, it is taken from the configuration file.
    #[arg(long, env = "CARAVEL_SCHEDULER_CONFIG", value_name = "FILE")]
    pub scheduler_config: Option<PathBuf>,
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    pub output: Output,
}

/// What all machines of a cluster must agree on; nodes learn it when they join.
#[derive(Args, Debug, Clone)]
pub struct ClusterArgs {
    /// CIDR of pod IPs. Each node gets a /24 of it, or a /64. For dual stack, one CIDR of each IP family, the primary one first.
    #[arg(long, env = "CARAVEL_CLUSTER_CIDR", default_value = "10.42.0.0/16", value_delimiter = ',', action = ArgAction::Set)]
    pub cluster_cidr: Vec<IpNet>,
    /// CIDR of Service cluster IPs, in the same IP families as --cluster-cidr.
    #[arg(long, env = "CARAVEL_SERVICE_CIDR", default_value = "10.43.0.0/16", value_delimiter = ',', action = ArgAction::Set)]
    pub service_cidr: Vec<IpNet>,
    /// DNS domain of the cluster.
    #[arg(long, env = "CARAVEL_CLUSTER_DOMAIN", default_value = "cluster.local")]
    pub cluster_domain: String,
    /// Port range of NodePort Services, as FIRST-LAST.
    #[arg(
        long,
        env = "CARAVEL_SERVICE_NODE_PORT_RANGE",
        default_value = "30000-32767"
    )]
    pub service_node_port_range: PortRange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
}

impl std::str::FromStr for PortRange {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let (first, last) = text
            .split_once('-')
            .ok_or("expected FIRST-LAST, as 30000-32767")?;
        let port = |t: &str| {
            t.trim()
                .parse::<u16>()
                .map_err(|_| format!("{t:?} is not a port"))
        };
        let range = Self {
            first: port(first)?,
            last: port(last)?,
        };
        if range.first == 0 || range.first > range.last {
            Err(format!("{text:?} is not a port range"))
        } else {
            Ok(range)
        }
    }
}

#[derive(Args, Debug, Clone)]
pub struct ServerArgs {
    #[command(flatten)]
    pub given: cluster_wide::GivenFlags,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Name of this server. Default: the hostname.
    #[arg(long, env = "CARAVEL_NAME")]
    pub name: Option<String>,
    /// IP address that the API server listens on.
    #[arg(long, env = "CARAVEL_BIND_ADDRESS", default_value = "0.0.0.0")]
    pub bind_address: IpAddr,
    /// Port of the API server.
    #[arg(long, env = "CARAVEL_HTTPS_LISTEN_PORT", default_value_t = 6443)]
    pub https_listen_port: u16,
    /// IP address at which other machines reach this server. Default: that of the interface with the default route.
    #[arg(long, env = "CARAVEL_ADVERTISE_ADDRESS")]
    pub advertise_address: Option<IpAddr>,
    /// Let all nodes get image layers from each other before they pull from a registry.
    #[arg(long, env = "CARAVEL_EMBEDDED_REGISTRY")]
    pub embedded_registry: bool,
    /// Virtual IP of the API: an unused address on the servers' network, held by one server with quorum, for kubeconfigs and joining.
    #[arg(long, env = "CARAVEL_API_ADDRESS", value_name = "IP")]
    pub api_address: Option<IpAddr>,
    /// Encrypt pod traffic between nodes, which also connects nodes behind NAT.
    #[arg(long, env = "CARAVEL_POD_ENCRYPTION", value_parser = ["wireguard", "none"])]
    pub pod_encryption: Option<String>,
    /// Unused addresses on the nodes' network for LoadBalancer Services, as CIDRs or FIRST-LAST.
    /// Default: Services get the addresses of the nodes.
    #[arg(
        long,
        env = "CARAVEL_LOAD_BALANCER_POOL",
        value_delimiter = ',',
        value_name = "RANGE"
    )]
    pub load_balancer_pool: Vec<caravel_net::Pool>,
    /// Additional hostnames and IP addresses (subject alternative names) for the API server's certificate.
    #[arg(long, env = "CARAVEL_TLS_SAN", value_delimiter = ',', value_parser = |name: &str| anyhow::Ok(name.trim().to_owned()))]
    pub tls_san: Vec<String>,
    /// Directory for the server's data.
    #[arg(
        long = "server-data-dir",
        env = "CARAVEL_SERVER_DATA_DIR",
        default_value = "/var/lib/caravel/server"
    )]
    pub server_data_dir: PathBuf,
    /// Directory for the encryption keys (`keys/`), the admin kubeconfig and the `node-token` file.
    #[arg(long, env = "CARAVEL_ETC_DIR", default_value = "/etc/caravel")]
    pub etc_dir: PathBuf,
    /// Path to write the admin kubeconfig to, readable by root only. Default: kubeconfig.yaml in --etc-dir.
    #[arg(long, env = "CARAVEL_WRITE_KUBECONFIG", value_name = "FILE")]
    pub write_kubeconfig: Option<PathBuf>,
    /// Create a new cluster. This is the default on the first start without --join.
    #[arg(long, env = "CARAVEL_CLUSTER_INIT", conflicts_with = "join")]
    pub cluster_init: bool,
    /// After the loss of quorum: make this stopped server a cluster of one with all its data, and exit. Command line only.
    #[arg(long)]
    pub cluster_reset: bool,
    #[command(flatten)]
    pub upgrade: upgrade::RemoteUpgradeArgs,
    /// URL of a server whose cluster to join, as https://ADDRESS:6443. Several are tried in order. After the first start, used only to find servers whose addresses have changed.
    #[arg(long, env = "CARAVEL_JOIN", value_delimiter = ',', value_name = "URL")]
    pub join: Vec<String>,
    /// Join token for a server, from `caravel member add` or `caravel token create --role server`.
    #[arg(long = "token", env = "CARAVEL_JOIN_TOKEN", hide_env_values = true)]
    pub join_token: Option<String>,
    /// File containing the join token.
    #[arg(
        long = "token-file",
        env = "CARAVEL_JOIN_TOKEN_FILE",
        value_name = "FILE",
        conflicts_with = "join_token"
    )]
    pub join_token_file: Option<PathBuf>,
    /// Port for Raft traffic between servers.
    #[arg(long, env = "CARAVEL_PEER_PORT", default_value_t = 2380)]
    pub peer_port: u16,
    /// Time between automatic snapshots (backups) on this server, such as 30m or 1d. A bare number is hours. 0 disables them.
    #[arg(
        long,
        env = "CARAVEL_SNAPSHOT_INTERVAL",
        default_value = "12",
        value_parser = crate::cli::duration::or_hours,
        value_name = "DURATION"
    )]
    pub snapshot_interval: std::time::Duration,
    /// Number of automatic snapshots to keep.
    #[arg(long, env = "CARAVEL_SNAPSHOT_RETENTION", default_value_t = 5)]
    pub snapshot_retention: usize,
    /// Directory for automatic snapshots. Default: snapshots in --server-data-dir.
    #[arg(long, env = "CARAVEL_SNAPSHOT_DIR", value_name = "DIR")]
    pub snapshot_dir: Option<PathBuf>,
    /// Interval of the Raft leader's heartbeats. A bare number is milliseconds.
    #[arg(
        long,
        env = "CARAVEL_HEARTBEAT_INTERVAL",
        default_value_t = Timing::HEARTBEAT_MS,
        value_parser = crate::cli::duration::milliseconds,
        value_name = "DURATION"
    )]
    pub heartbeat_interval: u64,
    /// Base election timeout. A bare number is milliseconds. A follower starts an election after 2.5 to 3 times this without a heartbeat,
    /// and up to 3 s later if the leader is distant.
    #[arg(
        long,
        env = "CARAVEL_ELECTION_TIMEOUT",
        default_value_t = Timing::ELECTION_MS,
        value_parser = crate::cli::duration::milliseconds,
        value_name = "DURATION"
    )]
    pub election_timeout: u64,
    /// Static join token for nodes and servers, as ID:SECRET. It never expires. Default: the server that created the cluster
    /// generates a node token, valid for 24 hours, when it starts. Either token is written to node-token in --etc-dir.
    #[arg(
        long = "server-token",
        env = "CARAVEL_SERVER_TOKEN",
        hide_env_values = true
    )]
    pub server_token: Option<String>,
    #[command(flatten)]
    pub admission: crate::cli::admission::AdmissionArgs,
    /// KubeSchedulerConfiguration file with profiles, plugins and extenders. Use the same file on all servers.
    #[arg(long, env = "CARAVEL_SCHEDULER_CONFIG", value_name = "FILE")]
    pub scheduler_config: Option<PathBuf>,
    /// Issuer (iss) of service account tokens. Further values are additional audiences of the API. Default: https://kubernetes.default.svc.cluster.local.
    #[arg(
        long,
        env = "CARAVEL_SERVICE_ACCOUNT_ISSUER",
        value_name = "URL",
        value_delimiter = ','
    )]
    pub service_account_issuer: Vec<String>,
    /// Public URL of the keys that verify service account tokens, for the OIDC discovery document. Default: /openid/v1/jwks below the issuer.
    #[arg(long, env = "CARAVEL_SERVICE_ACCOUNT_JWKS_URI", value_name = "URL")]
    pub service_account_jwks_uri: Option<String>,
    /// Number of Succeeded and Failed pods to keep; any more are deleted. 0 keeps all.
    #[arg(
        long,
        env = "CARAVEL_TERMINATED_POD_GC_THRESHOLD",
        value_name = "PODS",
        default_value_t = 12_500
    )]
    pub terminated_pod_gc_threshold: usize,
    /// Memory quota of stored objects, such as 2Gi. The smallest quota of all voters applies. Default: a quarter of this server's memory.
    #[arg(long, env = "CARAVEL_DATASTORE_QUOTA", value_name = "SIZE", value_parser = datastore::quota)]
    pub datastore_quota: Option<u64>,
    /// Built-in components to turn off.
    #[arg(long, env = "CARAVEL_DISABLE", value_delimiter = ',')]
    pub disable: Vec<Component>,
    /// Label selector for the nodes that serve Ingresses and get their TLS keys, such as node-role.kubernetes.io/ingress. Default: all nodes.
    #[arg(long, env = "CARAVEL_INGRESS_NODE_SELECTOR", value_name = "SELECTOR", value_parser = caravel_api::Selector::parse)]
    pub ingress_node_selector: Option<caravel_api::Selector>,
    /// Directory of manifests that this server applies at startup and whenever a file changes. Default: manifests in --server-data-dir.
    #[arg(long, env = "CARAVEL_MANIFESTS_DIR", value_name = "DIR")]
    pub manifests_dir: Option<PathBuf>,
    #[command(flatten)]
    pub acme: crate::cli::acme::AcmeArgs,
    #[command(flatten)]
    pub s3: crate::cli::snapshot_s3::S3Args,
    #[command(flatten)]
    pub sign_in: crate::cli::sign_in::SignInArgs,
    #[command(flatten)]
    pub audit: crate::cli::audit::AuditArgs,
    #[command(flatten)]
    pub metrics: crate::cli::metrics::MetricsArgs,
    #[command(flatten)]
    pub autoscaler: crate::cli::autoscaler::AutoscalerArgs,
}

#[derive(Args, Debug, Clone)]
pub struct UpArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    #[command(flatten)]
    pub node: NodeSettings,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    Ingress,
    #[value(alias = "servicelb")]
    LoadBalancer,
}

#[derive(Args, Debug, Clone)]
pub struct ImageStoreArgs {
    /// Data directory of the node.
    #[arg(
        long = "node-data-dir",
        env = "CARAVEL_NODE_DATA_DIR",
        default_value = "/var/lib/caravel/node"
    )]
    pub node_data_dir: PathBuf,
    /// File with registry mirrors and credentials.
    #[arg(
        long,
        env = "CARAVEL_REGISTRIES",
        default_value = "/etc/caravel/registries.yaml"
    )]
    pub registries: PathBuf,
    #[command(flatten)]
    pub images: crate::cli::image_flags::ImageFlags,
}

#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Import image archives: OCI layouts or `docker save` output, plain or compressed.
    Import {
        #[command(flatten)]
        store: ImageStoreArgs,
        /// Image archives to import.
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// List images.
    List {
        #[command(flatten)]
        store: ImageStoreArgs,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Pull an image from its registry.
    Pull {
        #[command(flatten)]
        store: ImageStoreArgs,
        /// Image reference, such as nginx:1.23.
        reference: String,
    },
    /// Remove an image reference from this node.
    Remove {
        #[command(flatten)]
        store: ImageStoreArgs,
        /// Image reference, such as nginx:1.23.
        reference: String,
    },
}

#[derive(Args, Debug)]
pub struct CheckArgs {
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    pub output: Output,
}

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Table,
    Json,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn flags_do_not_contradict_each_other() {
        super::Cli::command().debug_assert();
    }
}
