//! The subcommands of `caravel lab`. A *lab* is a test cluster on one machine. Each of its *hosts*
//! is a set of Linux namespaces that simulates a server, a node or a router.

use super::Output;
use super::chaos::ChaosArgs;
use caravel_api::Quantity;
use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;

#[derive(Args, Debug, Clone)]
pub struct LabDir {
    /// Directory that holds all files of the lab and identifies it.
    #[arg(long, env = "CARAVEL_LAB", value_name = "DIR", default_value = caravel_lab::layout::DEFAULT_DIR)]
    pub dir: PathBuf,
}

#[derive(Subcommand, Debug)]
pub enum LabCommand {
    /// Create a lab and wait until it is ready. If the lab exists, start whatever is not running.
    Up {
        #[command(flatten)]
        dir: LabDir,
        /// Number of servers: 1, 3 or 5.
        #[arg(long, default_value_t = 1)]
        servers: usize,
        /// Number of nodes.
        #[arg(long, default_value_t = 2)]
        nodes: usize,
        /// Number of network segments, 1 to 4, with the host `router` between them. Servers are on the first; nodes take them in turn.
        #[arg(long, default_value_t = 1)]
        segments: usize,
        /// Put each node behind a NAT router of its own, `router-N`, and encrypt pod traffic. The servers also run a node.
        #[arg(long, conflicts_with = "segments")]
        nat: bool,
        /// IP families of pods and Services.
        #[arg(long, value_enum, default_value_t = IpFamily::Ipv4)]
        ip_family: IpFamily,
        /// Give LoadBalancer Services a pool: .200 to .249 of the first segment.
        #[arg(long)]
        load_balancer_pool: bool,
        /// Give the servers a virtual IP: .10 of the first segment.
        #[arg(long)]
        api_address: bool,
        /// Run the nodes with `pod-network: cni` and this plugin.
        #[arg(long, value_enum, value_name = "PLUGIN", conflicts_with = "nat")]
        cni: Option<LabCni>,
        /// Image archive, or directory of archives, to import on every node. Default: /var/lib/caravel-lab/images, which `make
        /// images` fills.
        #[arg(long, value_name = "PATH")]
        images: Vec<PathBuf>,
        /// Let hosts reach only this machine: no masquerading, and external names do not resolve.
        #[arg(long)]
        isolated: bool,
        /// Give each server and node a disk of this size, from 256Mi to 64Gi. Default: they share this machine's.
        #[arg(long, value_name = "SIZE", value_parser = Quantity::parse)]
        disk_size: Option<Quantity>,
        /// Line to add to every server's config.yaml, as `KEY: VALUE`. May be repeated.
        #[arg(long, value_name = "LINE")]
        server_config: Vec<String>,
        /// Line to add to every node's config.yaml, as `KEY: VALUE`. May be repeated.
        #[arg(long, value_name = "LINE")]
        node_config: Vec<String>,
    },
    /// Remove a lab: processes, containers, namespaces, mounts, network interfaces, firewall rules, cgroups and files.
    Down {
        #[command(flatten)]
        dir: LabDir,
    },
    /// List the hosts of a lab with their addresses and state.
    Status {
        #[command(flatten)]
        dir: LabDir,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Output::Table)]
        output: Output,
    },
    /// Run a command on a host, as root.
    Exec {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
        /// Command to run, with its arguments, after `--`.
        #[arg(last = true, required = true)]
        command: Vec<std::ffi::OsString>,
    },
    /// Stop a host's daemon gracefully. Its containers keep running.
    Stop {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
    },
    /// Start a host's daemon, unless it is running. A host that is off is powered on.
    Start {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
    },
    /// Kill a host's daemon with SIGKILL. Its containers keep running.
    Kill {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
    },
    /// Simulate a power failure and reboot of a host. Its containers, mounts, interfaces and firewall rules are lost; its disk is
    /// kept.
    Reboot {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
        /// Shut down gracefully first, as `systemctl reboot` does: a node terminates its pods.
        #[arg(long)]
        graceful: bool,
        /// Leave the host silent until `caravel lab start`, or until `caravel lab exec` boots it without its daemon.
        #[arg(long)]
        no_start: bool,
    },
    /// Cut a host's power. It answers no packet until `caravel lab start`.
    PowerOff {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
    },
    /// Freeze a host's daemon with SIGSTOP.
    Pause {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
    },
    /// Resume a host's frozen daemon.
    Resume {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
    },
    /// Partition two hosts: drop all packets between them, including those of open connections and of their pods.
    Cut {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the first host.
        a: String,
        /// Name of the second host.
        b: String,
        /// Drop only the packets from A to B.
        #[arg(long)]
        one_way: bool,
    },
    /// Drop all packets from and to a host, including those of this machine, until `caravel lab heal`.
    Isolate {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the host, such as node-1 or server-1.
        host: String,
    },
    /// Add latency, jitter and packet loss between two hosts, and between their pods.
    Delay {
        #[command(flatten)]
        dir: LabDir,
        /// Name of the first host.
        a: String,
        /// Name of the second host.
        b: String,
        /// Round-trip time, such as 300ms.
        #[arg(value_parser = crate::cli::duration::milliseconds)]
        round_trip: u64,
        /// Maximum random variation of the round-trip time.
        #[arg(long, default_value_t = 0, value_parser = crate::cli::duration::milliseconds, value_name = "DURATION")]
        jitter: u64,
        /// Percentage of packets to drop in each direction.
        #[arg(long, default_value_t = 0.0, value_name = "PERCENT")]
        loss: f64,
    },
    /// Delay the packets from one host to another (started by `lab delay`).
    #[command(hide = true)]
    Relay {
        #[command(flatten)]
        dir: LabDir,
        /// Name of this host.
        from: String,
        /// Name of the other host.
        to: String,
    },
    /// Remove the partition and the delay between two hosts. Without names, remove all of them, every isolation, and the fault of a
    /// killed `lab chaos`.
    Heal {
        #[command(flatten)]
        dir: LabDir,
        /// Names of the two hosts. Default: all hosts.
        #[arg(num_args = 2, value_names = ["A", "B"])]
        pair: Vec<String>,
    },
    /// Test whether an application survives: fail one host at a time while a check repeats. Exits with 1 if a threshold is exceeded,
    /// and with 2 if there is no verdict.
    Chaos {
        #[command(flatten)]
        dir: LabDir,
        #[command(flatten)]
        args: Box<ChaosArgs>,
    },
    /// Print shell exports for the lab: KUBECONFIG, CARAVEL_SERVERS and the variables that the test suites use.
    Env {
        #[command(flatten)]
        dir: LabDir,
    },
    /// Manage the images of the lab's nodes.
    #[command(subcommand)]
    Image(LabImageCommand),
    /// Forward the lab's API port to its servers (started by `lab up`).
    #[command(hide = true)]
    Balance {
        #[command(flatten)]
        dir: LabDir,
    },
}

#[derive(Subcommand, Debug)]
pub enum LabImageCommand {
    /// Import image archives on every node.
    Import {
        #[command(flatten)]
        dir: LabDir,
        /// Image archives to import.
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum LabCni {
    /// This machine's reference plugins bridge, host-local, portmap and bandwidth, with routes between the nodes.
    Bridge,
    /// No plugin: the nodes stay NotReady until you install one.
    None,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
pub enum IpFamily {
    Ipv4,
    Dual,
    Ipv6,
}
