//! The state that the request handlers of the node's HTTPS server (the kubelet API) share.

use std::path::PathBuf;
use std::sync::Arc;

use caravel_exporter::Registry;
use caravel_image_peers::ImagePeers;
use caravel_node_state::machine::MachineInfo;
use caravel_node_state::pods::Pods;
use caravel_runtime::Runtime;
use caravel_volumes::Mounter;

use crate::auth::access::Access;
use crate::endpoints::health::HealthChecks;
use crate::endpoints::introspection::Introspection;
use crate::endpoints::log_search::LogSearch;
use crate::scraping::recorder::Recorder;
use crate::stats::rates::Rates;
use crate::stats::walks::Walks;

pub(crate) struct State {
    pub node: String,
    pub paths: NodePaths,
    /// The data for debugging endpoints such as `/configz` and `/flagz`.
    pub introspection: Introspection,
    pub pods: Pods,
    pub runtime: Arc<dyn Runtime>,
    pub machine: Arc<dyn MachineInfo>,
    pub mounter: Arc<dyn Mounter>,
    /// Authenticates and authorizes requests.
    pub access: Arc<dyn Access>,
    pub health: HealthChecks,
    pub metrics: Registry,
    /// The scraped samples of custom metrics.
    pub recorder: Arc<Recorder>,
    pub image_peers: Option<Arc<ImagePeers>>,
    pub log_search: LogSearch,
    /// The CPU usage rates of the node, its pods and their containers.
    pub cpu_rates: Rates,
    /// The cached sizes of directory trees.
    pub tree_sizes: Walks,
    /// The running jobs that back up, restore or move volumes.
    pub volume_jobs: caravel_node_backup::Jobs,
    /// Serializes the measuring of PersistentVolumeClaims, because a concurrent request would skip
    /// the volumes that another request is still measuring.
    pub measuring_claims: tokio::sync::Mutex<()>,
}

pub struct NodePaths {
    /// The directory that contains the pods' directories.
    pub kubelet: PathBuf,
    /// The directory of the built-in provisioner's volumes.
    pub volumes: PathBuf,
    /// The directory of images and writable layers.
    pub data: PathBuf,
    /// The directory of the Ingress proxy's sockets.
    pub run: PathBuf,
    pub cgroup_parent: String,
    /// Takes the capacity of the data directory's file system, and returns the free space below
    /// which pods are evicted. Both are in bytes.
    pub disk_reserve: Arc<dyn Fn(u64) -> u64 + Send + Sync>,
}
