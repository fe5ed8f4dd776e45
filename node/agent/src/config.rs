//! The node agent's configuration, which the program fills in from its flags and files.

pub(crate) mod allocatable;
pub(crate) mod cri_socket;
pub(crate) mod daemon;
pub(crate) mod drain;
pub(crate) mod eviction;
pub(crate) mod offline;
pub mod rotation;
pub(crate) mod sysctls;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use caravel_net::Cidrs;
use caravel_network_sync::{CniConfig, Residents};
use k8s_openapi::api::core::v1::{Pod, Taint};

use self::allocatable::SystemReserved;
use self::daemon::DaemonState;
use self::drain::Drain;
use self::eviction::EvictionPolicy;
use self::offline::OfflineMode;
use self::sysctls::Sysctls;

#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The Node object's name.
    pub name: String,
    /// The address at which other machines reach this node.
    pub node_ip: IpAddr,
    /// The node's address in the other IP family, in a dual-stack cluster.
    pub second_ip: Option<IpAddr>,
    /// The addresses at which clients outside the node's network reach it, at most one for each IP family.
    pub external_ips: Vec<IpAddr>,
    /// The API servers' addresses, and this node's credentials as `system:node:<name>`.
    pub client: caravel_client::Config,
    /// The state of the offline cache, a local copy of API objects from which the node can run its
    /// pods without an API server.
    pub offline: OfflineMode,
    /// The labels that a new Node registers with. Unlike `taints`, the labels are also applied to
    /// an existing Node.
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    /// Whether a cloud controller manager initializes the Node and maintains its addresses.
    pub has_cloud_provider: bool,
    /// The machine's ID at its cloud provider.
    pub provider_id: Option<String>,

    /// The directory of the node's own state, normally `/var/lib/caravel/node`.
    pub data_dir: PathBuf,
    /// The directory of the pods' volumes and the plugins' sockets, normally `/var/lib/kubelet`.
    pub kubelet_dir: PathBuf,
    /// The directory of the containers' logs, normally `/var/log/pods`.
    pub pod_logs: PathBuf,
    pub log_retention: caravel_logs::Retention,
    /// The directory of the state that lasts until a reboot, normally `/run/caravel`.
    pub run_dir: PathBuf,
    /// Directories of image archives to import at start-up. `data_dir/images` is always imported too.
    pub image_dirs: Vec<PathBuf>,
    /// The thresholds of image garbage collection.
    pub image_thresholds: ImageThresholds,
    /// The path of `registries.yaml`, which need not exist.
    pub registries: PathBuf,
    /// A directory of OCI runtime programs. A program's file name is the RuntimeClass handler that
    /// selects it. A program named `default` also runs the pods without a RuntimeClass.
    pub runtimes_dir: PathBuf,
    pub image_settings: caravel_images::Settings,
    /// Enables sharing images with other nodes, regardless of the cluster-wide setting.
    pub embedded_registry: bool,
    /// The path of this executable, which is also run as `shim`, `exec-helper`, `dns` and `balancer`.
    pub program: PathBuf,
    /// The parent cgroup of all pods, such as `/caravel`.
    pub cgroup_parent: String,

    pub cluster_domain: String,
    pub cluster_cidr: Cidrs,
    /// Address of the Service `kube-system/kube-dns`.
    pub cluster_dns: IpAddr,
    /// The node-local address that forwards pods' connections to a ready API server.
    pub api_for_pods: SocketAddr,
    /// The helper processes that outlive the daemon, such as the DNS server and the Ingress proxy.
    pub residents: Residents,
    pub cni: CniConfig,
    /// The name of the bridge that pods are attached to, at most 15 bytes.
    pub bridge: String,
    /// The upper limit of the pods' MTU. The machine's network interface and the VXLAN or WireGuard
    /// tunnel may require a smaller MTU.
    pub mtu: u32,
    pub vxlan_port: u16,
    pub wireguard_port: u16,
    /// Whether pod traffic to other nodes uses VXLAN: always with `Some(true)`, and never with
    /// `Some(false)`. With `None`, the node decides separately for each other node.
    pub tunnels: Option<bool>,
    /// If true, a host firewall that blocks pod traffic only causes a warning, and the node stays Ready.
    pub allow_blocked_pods: bool,
    /// If true, other nodes are not probed, so traffic is steered away from a dead node only once
    /// it is NotReady.
    pub disable_peer_probes: bool,
    /// The machine's resolver file, for `dnsPolicy: Default`.
    pub resolv_conf: PathBuf,

    /// Where the node's own HTTPS server listens (port 10250).
    pub listen: SocketAddr,
    /// The node's serving certificate, its key, and the CA whose client certificates the node accepts, all in PEM.
    pub serving_cert: String,
    pub serving_key: String,
    pub client_ca: String,

    pub manifests: Manifests,
    pub eviction: EvictionPolicy,
    /// The signal that tells the agent to stop all pods before the machine shuts down, and the time
    /// allowed for that.
    pub drain: Drain,
    /// The state that is kept when the agent is restarted without its process exiting.
    pub daemon: DaemonState,
    pub max_pods: u32,
    /// The most processes and threads that one pod may have.
    pub pod_max_pids: Option<i64>,
    /// The unsafe sysctls that pods may set.
    pub sysctls: Sysctls,
    /// The resources that are reserved for the system, and that pods cannot use.
    pub reserved: SystemReserved,
    /// How often the node's Lease is renewed.
    pub lease_renew: Duration,
    /// The settings of fencing. A pod that opts in to fencing runs only while the node renews its
    /// Lease.
    pub fencing: caravel_fencing::Settings,
    /// How often the node status is reported even though nothing has changed.
    pub status_report: Duration,
}

impl NodeConfig {
    pub fn network(&self) -> caravel_network_sync::Settings {
        caravel_network_sync::Settings {
            name: self.name.clone(),
            node_ip: self.node_ip,
            second_ip: self.second_ip,
            listen: self.listen,
            data_dir: self.data_dir.clone(),
            run_dir: self.run_dir.clone(),
            program: self.program.clone(),
            cluster_domain: self.cluster_domain.clone(),
            cluster_cidr: self.cluster_cidr,
            cluster_dns: self.cluster_dns,
            api_for_pods: self.api_for_pods,
            cni: self.cni.clone(),
            bridge: self.bridge.clone(),
            mtu: self.mtu,
            vxlan_port: self.vxlan_port,
            wireguard_port: self.wireguard_port,
            tunnels: self.tunnels,
            allow_blocked_pods: self.allow_blocked_pods,
            disable_peer_probes: self.disable_peer_probes,
        }
    }

    /// Whether the agent's API client talks to the node's offline cache instead of an API server.
    pub(crate) fn is_offline(&self) -> bool {
        matches!(self.offline, OfflineMode::Active(_))
    }

    pub fn node_ips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(self.node_ip).chain(self.second_ip)
    }

    /// The node's addresses to report to the cloud provider, or `None` without a cloud provider.
    pub(crate) fn provided_ips(&self) -> Option<Vec<IpAddr>> {
        self.has_cloud_provider.then(|| self.node_ips().collect())
    }
}

/// Thresholds in percent of the image file system. When usage exceeds `high`, images are deleted
/// until usage falls to `low`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageThresholds {
    pub high: u8,
    pub low: u8,
}

impl Default for ImageThresholds {
    fn default() -> Self {
        Self { high: 85, low: 80 }
    }
}

/// Where the manifests of static pods are.
#[derive(Clone, Debug)]
pub struct Manifests {
    /// The manifest directory, which need not exist.
    pub directory: PathBuf,
    pub url: Option<url::Url>,
    /// Decodes a manifest into pods with the API's defaults, or fails with the error that the API
    /// server would return.
    pub decode: fn(&[u8]) -> anyhow::Result<Vec<Pod>>,
}
