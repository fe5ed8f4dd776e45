//! The state that all tasks of the node agent share: its clients, the runtime, and what is known of the node and the cluster.
//!
//! It holds no pod's state.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use caravel_images::ImageStore;
use caravel_network::PodNetwork;
use caravel_runtime::Runtime;
use caravel_volumes::Facts;
use k8s_openapi::api::core::v1::Service;
use kube::runtime::reflector::Store;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::container::hosts::DnsEnvironment;
use crate::machine::Machine;
use crate::machine::health::Health;
use crate::sources::api::Api;
use crate::sources::objects::ObjectCache;
use crate::sources::policy_feed::{Feed, InForce};
use crate::status::events::Events;
use crate::status::termination::Demand;
use crate::{NodeConfig, OfflineMode, Pods};

pub(crate) struct NodeContext {
    pub config: NodeConfig,
    pub machine: Machine,
    pub runtime: Arc<dyn Runtime>,
    pub images: ImageStore,
    pub image_peers: Arc<crate::image_peers::ImagePeers>,
    pub verified_images: crate::sources::verified_images::VerifiedImages,
    /// Whether the archives that the node began with are imported.
    pub imported: watch::Receiver<bool>,
    pub api: Api,
    pub events: Events,
    pub objects: ObjectCache,
    pub pods: Pods,
    pub kept_logs: Arc<crate::kept_logs::KeptLogs>,
    /// The built-in network. Absent until the node has a pod range, and with `pod-network: cni`.
    pub network: watch::Receiver<Option<Arc<PodNetwork>>>,
    pub network_facts: crate::machine::network::facts::NetworkFacts,
    /// The pods that CNI plugins have connected.
    pub cni: caravel_cni::Attachments,
    pub services: Store<Service>,
    /// True once all Services are known: before that a container would miss variables.
    pub services_known: watch::Receiver<bool>,
    /// No server has registered this node since the daemon started, and static pods no longer wait for that.
    pub standalone: watch::Sender<bool>,
    /// Host ports and the like are compiled from the pods: this asks for it.
    pub rules_changed: Arc<tokio::sync::Notify>,
    pub policy_feed: Feed,
    pub policies: watch::Sender<InForce>,
    /// The pods that the node wants stopped, by UID. A pod's actor removes its entry when it exits.
    pub demands: watch::Sender<BTreeMap<String, Demand>>,
    pub health: watch::Sender<Health>,
    /// The health that was last written to the Node.
    pub reported_health: watch::Sender<Health>,
    /// What the Node's annotations are to be. `None` removes one.
    pub annotations: watch::Sender<BTreeMap<&'static str, Option<String>>>,
    pub heartbeat: Arc<parking_lot::Mutex<crate::machine::heartbeat::Heartbeat>>,
    pub exclusive_claims: crate::sources::claims::exclusive::ExclusiveClaims,
    /// A container did not start: the node checks whether any can.
    pub start_failed: tokio::sync::Notify,
    pub csi: crate::csi::Csi,
    pub devices: crate::devices::Devices,
    pub dra: crate::dra::Dra,
    pub shutdown: CancellationToken,
}

impl NodeContext {
    pub fn is_standalone(&self) -> bool {
        *self.standalone.borrow()
    }

    /// The API is the node's offline cache.
    pub fn is_offline(&self) -> bool {
        matches!(self.config.offline, OfflineMode::Active(_))
    }

    /// Whether there is a server to write to.
    pub fn can_report(&self) -> bool {
        !self.is_standalone() && !self.is_offline()
    }

    pub async fn until_standalone_ends(&self) {
        let _ = self
            .standalone
            .subscribe()
            .wait_for(|standalone| !standalone)
            .await;
    }

    pub fn annotate(&self, key: &'static str, value: Option<String>) {
        (self.annotations).send_if_modified(|all| all.insert(key, value.clone()) != Some(value));
    }

    /// `None` until the pods that ran before this daemon started are known.
    pub fn all_pods(&self) -> Option<Vec<Arc<crate::PodView>>> {
        self.pods.are_known().then(|| self.pods.list())
    }

    pub fn demand(&self, uid: &str, demand: Demand) {
        self.demands
            .send_modify(|all| drop(all.insert(uid.to_owned(), demand)));
    }

    pub fn facts(&self, ips: &[IpAddr]) -> Facts {
        let machine = caravel_host::blocking(|| Machine::read(&self.config.kubelet_dir));
        let allocatable = (self.config.reserved).allocatable(&machine, &self.config.eviction);
        Facts {
            node: self.config.name.clone(),
            host_ips: self.config.node_ips().map(|ip| ip.to_string()).collect(),
            pod_ips: ips.iter().map(|ip| ip.to_string()).collect(),
            allocatable_cpu_milli: allocatable.cpu_milli,
            allocatable_memory: allocatable.memory,
            allocatable_storage: allocatable.storage,
        }
    }

    /// The machine's files, read anew each time: people change them.
    pub fn machine_files(&self) -> MachineFiles {
        let read = |path: &std::path::Path| {
            String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
        };
        let mut resolv = read(&self.config.resolv_conf);
        if crate::container::hosts::is_stub(&resolv)
            && let Ok(real) = std::fs::read_to_string("/run/systemd/resolve/resolv.conf")
        {
            resolv = real;
        }
        MachineFiles {
            resolv,
            hostname: read(std::path::Path::new("/proc/sys/kernel/hostname")),
            hosts: read(std::path::Path::new("/etc/hosts")),
        }
    }

    pub fn surroundings<'a>(&'a self, files: &'a MachineFiles) -> DnsEnvironment<'a> {
        DnsEnvironment {
            cluster_domain: &self.config.cluster_domain,
            cluster_dns: self.config.nameserver(),
            host_resolv: &files.resolv,
            host_hosts: &files.hosts,
            host_name: files.hostname.trim(),
        }
    }
}

pub(crate) struct MachineFiles {
    resolv: String,
    hostname: String,
    hosts: String,
}
