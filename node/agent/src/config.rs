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
    /// The address under which the other machines reach this one.
    pub node_ip: IpAddr,
    /// Its address in the other IP family, if the cluster uses that.
    pub second_ip: Option<IpAddr>,
    /// Where clients outside its network reach it, at most one of each IP family.
    pub external_ips: Vec<IpAddr>,
    /// The API servers, and who this node is (`system:node:<name>`).
    pub client: caravel_client::Config,
    pub offline: OfflineMode,
    /// Labels and taints of a node that registers for the first time; labels are also kept on a known one.
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,

    /// `/var/lib/caravel/node`.
    pub data_dir: PathBuf,
    /// `/var/lib/kubelet`.
    pub kubelet_dir: PathBuf,
    /// `/var/log/pods`.
    pub pod_logs: PathBuf,
    pub log_retention: caravel_logs::Retention,
    /// `/run/caravel`.
    pub run_dir: PathBuf,
    /// Archives to import at the start; `data_dir/images` is always one of them.
    pub image_dirs: Vec<PathBuf>,
    /// When images that nobody uses are taken away.
    pub image_thresholds: ImageThresholds,
    /// `registries.yaml`; need not exist.
    pub registries: PathBuf,
    /// Each program in it is the runtime handler of its name. `default` also runs the pods without a RuntimeClass.
    pub runtimes_dir: PathBuf,
    pub image_settings: caravel_images::Settings,
    /// Whether images travel between this node and its peers, whatever the servers set.
    pub embedded_registry: bool,
    /// This program, which runs again as `shim`, `exec-helper`, `dns` and `balancer`.
    pub program: PathBuf,
    /// Cgroup below which pods live, `/caravel`.
    pub cgroup_parent: String,

    pub cluster_domain: String,
    pub cluster_cidr: Cidrs,
    /// Address of the Service `kube-system/kube-dns`.
    pub cluster_dns: IpAddr,
    /// Where pods reach whichever API server is ready: an address of this machine alone.
    pub api_for_pods: SocketAddr,
    pub residents: Residents,
    pub cni: CniConfig,
    /// Name of the bridge that pods hang on, at most 15 bytes.
    pub bridge: String,
    /// The most; the node's link and its tunnel may need less.
    pub mtu: u32,
    pub vxlan_port: u16,
    pub wireguard_port: u16,
    /// VXLAN towards all nodes, or towards none. `None` decides for each.
    pub tunnels: Option<bool>,
    /// A firewall that blocks pods is a warning, and leaves the node Ready.
    pub allow_blocked_pods: bool,
    /// Traffic leaves a dead node only when it is NotReady.
    pub disable_peer_probes: bool,
    /// The machine's resolver file, for `dnsPolicy: Default`.
    pub resolv_conf: PathBuf,

    /// Where the node's own HTTPS server listens (port 10250).
    pub listen: SocketAddr,
    /// PEM: its serving certificate and key, and the CA whose client certificates it accepts.
    pub serving_cert: String,
    pub serving_key: String,
    pub client_ca: String,

    pub manifests: Manifests,
    pub eviction: EvictionPolicy,
    pub drain: Drain,
    pub daemon: DaemonState,
    pub max_pods: u32,
    /// The most processes and threads that one pod may have.
    pub pod_max_pids: Option<i64>,
    /// Kernel settings that pods may have beside the safe ones.
    pub sysctls: Sysctls,
    pub reserved: SystemReserved,
    pub lease_renew: Duration,
    pub fencing: caravel_fencing::Settings,
    /// How often a full node status goes out where nothing changed.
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

    /// Whether the API is the node's offline cache.
    pub(crate) fn is_offline(&self) -> bool {
        matches!(self.offline, OfflineMode::Active(_))
    }

    pub fn node_ips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(self.node_ip).chain(self.second_ip)
    }
}

/// Percent of the image file system in use: above `high` images are deleted until it is `low`.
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
    /// Need not exist.
    pub directory: PathBuf,
    pub url: Option<url::Url>,
    /// The pods of a manifest, with the API's defaults, or what the API would refuse them with.
    pub decode: fn(&[u8]) -> anyhow::Result<Vec<Pod>>,
}
