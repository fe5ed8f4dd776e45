//! Declares every command and flag. The doc comments are the text of `--help`, so they give each
//! flag's purpose, unit and default.

mod certificate;
mod chaos;
pub mod daemon;
mod datastore;
mod doctor;
mod install;
mod kubeconfig;
mod lab;
pub(crate) mod logs;
mod migrate;
mod quorum;
mod ui;
mod upgrade;
mod volume;

pub(crate) use caravel_server::duration;
pub use certificate::CertificateCommand;
pub use chaos::ChaosArgs;
pub use daemon::node::{NodeArgs, NodeSettings};
pub use daemon::resident::{
    BalancerArgs, ConfinementArgs, DnsArgs, IngressArgs, MemoryLimitArgs, WireGuardArgs,
};
pub use datastore::DatastoreCommand;
pub use doctor::DoctorArgs;
pub use install::{InstallArgs, MachineRole, UninstallArgs};
pub use kubeconfig::{AdminArgs, KubeconfigArgs};
pub use lab::{IpFamily, LabCni, LabCommand, LabDir, LabImageCommand};
pub use migrate::{MigrateArgs, MigrateCommand};
pub use quorum::{MemberCommand, SnapshotCommand, TokenCommand, TokenRole};
pub use ui::UiArgs;
pub use upgrade::{ApplyArgs, UpgradeCommand};
pub use volume::{ClaimArgs, RecoverArgs, VolumeCommand};

use clap::{Args, Parser, Subcommand, ValueEnum};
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
    /// Configuration file. Its keys are flag names, and the YAML files in FILE.d override them. Flags and environment variables take precedence over the file.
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
    /// Move this machine's k3s or kubeadm cluster to Caravel. Begin on a server, which prints the command for the other machines.
    /// k3s itself was never run in a test.
    Migrate(MigrateArgs),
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

#[derive(Args, Debug, Clone)]
pub struct ServerArgs {
    #[command(flatten)]
    pub cluster: daemon::cluster_wide::ClusterArgs,
    /// Address of cluster DNS. It is only checked: the first one must be the tenth address of --service-cidr.
    #[arg(
        long,
        env = "CARAVEL_CLUSTER_DNS",
        value_delimiter = ',',
        value_name = "IP"
    )]
    pub cluster_dns: Vec<IpAddr>,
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
    /// Path to write the admin kubeconfig to. Default: kubeconfig.yaml in --etc-dir.
    #[arg(long, env = "CARAVEL_WRITE_KUBECONFIG", value_name = "FILE")]
    pub write_kubeconfig: Option<PathBuf>,
    /// Permissions of the admin kubeconfig, in octal. Whoever can read it controls the cluster.
    #[arg(long, env = "CARAVEL_WRITE_KUBECONFIG_MODE", value_name = "MODE", default_value = "0600", value_parser = kubeconfig::mode)]
    pub write_kubeconfig_mode: u32,
    /// Group of the admin kubeconfig, as a name in /etc/group or an ID. Its members also need --write-kubeconfig-mode=0640.
    #[arg(long, env = "CARAVEL_WRITE_KUBECONFIG_GROUP", value_name = "GROUP", value_parser = kubeconfig::group)]
    pub write_kubeconfig_group: Option<u32>,
    /// Create a new cluster. This is the default on the first start, unless a setting such as --join or `server` names a cluster.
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
    // `--token` has two uses. A joining server presents it to the cluster. A server that creates a
    // cluster instead makes it the secret that admits other machines. `--server-token` has only the
    // second use, and wins if both flags are set.
    /// Join token for a server, from `caravel member add` or `caravel token create --role server`. Or a secret of your choice:
    /// a cluster that is created with it admits nodes and servers with it.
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
    /// Secret that admits nodes and servers, in place of --token. It never expires. If it has the form ID:SECRET, it is written
    /// to node-token in --etc-dir, instead of a generated token that is valid for 24 hours.
    #[arg(
        long = "server-token",
        env = "CARAVEL_SERVER_TOKEN",
        hide_env_values = true
    )]
    pub server_token: Option<String>,
    /// Secret that admits only nodes. It never expires.
    #[arg(long, env = "CARAVEL_AGENT_TOKEN", hide_env_values = true)]
    pub agent_token: Option<String>,
    /// File containing the secret that admits only nodes.
    #[arg(
        long,
        env = "CARAVEL_AGENT_TOKEN_FILE",
        value_name = "FILE",
        conflicts_with = "agent_token"
    )]
    pub agent_token_file: Option<PathBuf>,
    /// KubeSchedulerConfiguration file with profiles, plugins and extenders. Use the same file on all servers.
    #[arg(long, env = "CARAVEL_SCHEDULER_CONFIG", value_name = "FILE")]
    pub scheduler_config: Option<PathBuf>,
    /// Memory quota of stored objects, such as 2Gi. The smallest quota of all voters applies. Default: a quarter of this server's memory.
    #[arg(long, env = "CARAVEL_DATASTORE_QUOTA", value_name = "SIZE", value_parser = datastore::quota)]
    pub datastore_quota: Option<u64>,
    /// Directory of manifests that this server applies at startup and whenever a file changes. Default: manifests in --server-data-dir.
    #[arg(long, env = "CARAVEL_MANIFESTS_DIR", value_name = "DIR")]
    pub manifests_dir: Option<PathBuf>,
    #[command(flatten)]
    pub acme: crate::cli::daemon::acme::AcmeArgs,
    #[command(flatten)]
    pub s3: crate::cli::daemon::snapshot_s3::S3Args,
    #[command(flatten)]
    pub sign_in: crate::cli::daemon::sign_in::SignInArgs,
    #[command(flatten)]
    pub audit: crate::cli::daemon::audit::AuditArgs,
    #[command(flatten)]
    pub metrics: crate::cli::daemon::metrics::MetricsArgs,
}

#[derive(Args, Debug, Clone)]
pub struct UpArgs {
    #[command(flatten)]
    pub server: ServerArgs,
    #[command(flatten)]
    pub node: NodeSettings,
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
    pub images: crate::cli::daemon::image_flags::ImageFlags,
}

#[derive(Subcommand, Debug)]
pub enum ImageCommand {
    /// Import image archives: OCI layouts or `docker save` output, plain or compressed.
    Import {
        #[command(flatten)]
        store: ImageStoreArgs,
        /// Let garbage collection delete the images. A migration imports containerd's images so.
        #[arg(long, hide = true)]
        unpinned: bool,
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
