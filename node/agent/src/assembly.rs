//! Creates the handles that the agent's components share, and gives each component the handles that
//! it uses. A *component* is a named task of the daemon, which a supervisor watches and restarts.
//!
//! The [`Assembly`] holds all these handles. It exists only until the list of components is built,
//! and no component receives the whole of it.

mod images;
mod machine;
mod pods;

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_cni::Attachments;
use caravel_cri::events::Feed;
use caravel_exporter::MetricsError;
use caravel_fencing::Ledger;
use caravel_image_peers::ImagePeers;
use caravel_logs::KeptLogs;
use caravel_network_sync::Network;
use caravel_node_plugins::{Csi, Devices, Dra, PluginWatcher};
use caravel_node_server::{Server, Sources};
use caravel_node_state::annotations::Annotations;
use caravel_node_state::api::Api;
use caravel_node_state::connectivity::Connectivity;
use caravel_node_state::events::{EventWriter, Events};
use caravel_node_state::feed::NodeFeed;
use caravel_node_state::health::{self, Health, Part};
use caravel_node_state::heartbeat::Heartbeat;
use caravel_node_state::machine::Machine;
use caravel_node_state::metrics::runtime::Measured;
use caravel_node_state::phrases::INVALID_CERTIFICATE;
use caravel_node_state::pods::Pods;
use caravel_node_state::record::RecordError;
use caravel_node_state::reflector::Reflector;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::config::NodeConfig;
use crate::config::offline::OfflineMode;
use crate::config::rotation;
use crate::https;
use crate::machine::node_status;
use crate::platform::Platform;
use crate::pod::termination::StopRequest;
use crate::pressure::image_collection::CollectorState;
use crate::sources::static_pods::DesiredPods;
use crate::sources::static_pods::mirror::Mirrors;

#[derive(Debug, thiserror::Error)]
pub enum AssemblyError {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    #[error("read the records of fenced pods")]
    Fencing(#[source] std::io::Error),
}

/// The start-up steps that other components wait for. Each *gate* is a flag that becomes true once,
/// when its step is complete. The flag is true from the start if the step does not apply.
#[derive(Default)]
pub(crate) struct Gates {
    pub cgroup_limited: watch::Sender<bool>,
    pub runtime_checked: watch::Sender<bool>,
    pub network_prepared: watch::Sender<bool>,
    pub registered: watch::Sender<bool>,
    images_imported: watch::Sender<bool>,
}

pub(crate) struct Watches {
    /// The cluster's Services, EndpointSlices and Nodes, reduced to the fields that routing needs.
    pub feed: NodeFeed,
    /// This node's own Node object. Unlike the Nodes in `feed`, it is not reduced.
    pub own_node: Reflector<Node>,
    pub service_cidrs: Reflector<ServiceCIDR>,
    pub storage_classes: Reflector<StorageClass>,
}

/// The handles from which the pod network, the node plugins and the kubelet API's server are built.
struct Shared {
    api: Api,
    connectivity: Connectivity,
    events: Events,
    health: watch::Sender<Health>,
    annotations: Annotations,
    heartbeat: Arc<Mutex<Heartbeat>>,
    pods: Pods,
}

pub(crate) struct Assembly {
    pub config: Arc<NodeConfig>,
    pub platform: Platform,
    pub stop: CancellationToken,
    pub gates: Gates,
    pub watches: Watches,
    pub network: Network,
    pub plugins: PluginWatcher,
    pub server: Server,
    shared: Shared,
    event_writer: EventWriter,
    machine_at_start: Arc<Machine>,
    /// The Node that the configuration describes, replaced after registration by the one that the
    /// API server returned.
    initial_node: watch::Sender<Node>,
    /// The health that was last written to the Node's status.
    reported_health: watch::Sender<Health>,
    /// The pods that the node itself wants stopped, for eviction or shutdown, by UID. The task that
    /// runs a pod removes the pod's entry when the task exits.
    stop_requests: watch::Sender<BTreeMap<String, StopRequest>>,
    desired_static_pods: watch::Sender<DesiredPods>,
    /// The mirror pods that the API has for this node.
    mirrors: watch::Sender<Mirrors>,
    /// Notified when a container fails to start, which triggers a check of the runtime.
    start_failed: Arc<Notify>,
    /// The deadlines of *fenced* pods, which may run only while the node renews its Lease.
    fencing: Arc<Ledger>,
    /// Publishes each container's transitions, such as its start, to CRI clients.
    transitions: Feed,
    /// The archive of the logs of removed containers.
    kept_logs: Arc<KeptLogs>,
    /// Shares images with other nodes.
    image_peers: Option<Arc<ImagePeers>>,
    image_gc_state: Arc<CollectorState>,
}

impl Assembly {
    /// Creates the shared handles. This blocks while it reads the data directory.
    pub fn new(
        config: NodeConfig,
        mut platform: Platform,
        api: Api,
        stop: CancellationToken,
    ) -> Result<Self, AssemblyError> {
        let transitions = Feed::default();
        // Wrap the runtime, to record metrics of its operations and to publish its transitions.
        platform.runtime = Arc::new(Measured(platform.runtime, transitions.clone()));
        let machine = platform.machine.read(&config.kubelet_dir);
        let (events, event_queue) = Events::new();
        let shared = Shared::new(&config, api.clone(), events);
        let watches = Watches {
            feed: NodeFeed::new(api.clone(), config.is_offline()),
            own_node: Reflector::named(api.clone(), &config.name),
            service_cidrs: Reflector::new(api.clone()),
            storage_classes: Reflector::new(api.clone()),
        };
        let image_peers = platform.image_store.as_ref().map(|store| {
            let nodes = watches.feed.nodes.store();
            ImagePeers::new(
                &config.name,
                &config.client,
                config.embedded_registry,
                store,
                &nodes,
            )
        });
        let kept_logs = KeptLogs::open(&config.data_dir, &config.pod_logs, config.log_retention);
        let sources = Sources {
            mounter: platform.mounter.clone(),
            api: api.clone(),
            pods: shared.pods.clone(),
            runtime: platform.runtime.clone(),
            machine: platform.machine.clone(),
            image_peers: image_peers.clone(),
            kept_logs: kept_logs.clone(),
            statuses: config.daemon.statuses.clone(),
        };
        // Only the built-in runtime, `shims`, has a parent cgroup of all pods that needs limits.
        let has_pod_cgroup = platform.shims.is_some();
        let imports_images = platform.image_store.is_some();
        Ok(Self {
            gates: Gates {
                cgroup_limited: watch::Sender::new(!has_pod_cgroup),
                images_imported: watch::Sender::new(!imports_images),
                ..Gates::default()
            },
            network: shared.network(&config, &platform, &watches),
            plugins: shared.plugins(&config, &machine, &platform)?,
            server: https::server(&config, sources)?,
            event_writer: EventWriter::new(api, config.name.clone(), event_queue),
            initial_node: watch::Sender::new(node_status::configured_node(&config, &machine)),
            machine_at_start: Arc::new(machine),
            reported_health: watch::Sender::default(),
            stop_requests: watch::Sender::default(),
            desired_static_pods: watch::Sender::default(),
            mirrors: watch::Sender::default(),
            start_failed: Arc::default(),
            fencing: Ledger::open(config.fencing.clone(), &config.data_dir, &config.run_dir)
                .map_err(AssemblyError::Fencing)?
                .into(),
            image_gc_state: Arc::default(),
            config: Arc::new(config),
            platform,
            stop,
            watches,
            shared,
            transitions,
            kept_logs,
            image_peers,
        })
    }
}

impl Shared {
    fn new(config: &NodeConfig, api: Api, events: Events) -> Self {
        let health = watch::Sender::new(Health::starting());
        let address = config.node_ip;
        if !rotation::covers(&config.serving_cert, address) {
            let problem = format!(
                "the {INVALID_CERTIFICATE} for {address}, and no server has issued a new one yet"
            );
            health::report(&health, Part::Certificate, Some(problem));
        }
        Self {
            api,
            events,
            health,
            connectivity: Connectivity::new(config.is_offline()),
            annotations: Annotations::default(),
            heartbeat: Arc::default(),
            // On a node that starts without an API server, a local cache stands in for the API. It
            // derives the endpoints of Services from these `Pods`, so the agent must share them.
            pods: match &config.offline {
                OfflineMode::Active(pods) => pods.clone(),
                OfflineMode::Disabled | OfflineMode::Standby(_) => Pods::default(),
            },
        }
    }

    fn network(&self, config: &NodeConfig, platform: &Platform, watches: &Watches) -> Network {
        let directory = config.data_dir.join(caravel_cni::DIRECTORY);
        Network::new(caravel_network_sync::Inputs {
            settings: Arc::new(config.network()),
            // Residents are helper processes that outlive the daemon, such as the DNS server.
            residents: config.residents.clone(),
            api: self.api.clone(),
            connectivity: self.connectivity.clone(),
            events: self.events.clone(),
            health: self.health.clone(),
            annotations: self.annotations.clone(),
            heartbeat: self.heartbeat.clone(),
            pods: self.pods.clone(),
            runtime: platform.runtime.clone(),
            attachments: Arc::new(Attachments::open(config.cni.plugins.clone(), directory)),
            services: watches.feed.services.clone(),
            slices: watches.feed.slices.clone(),
            nodes: watches.feed.nodes.clone(),
            service_cidrs: watches.service_cidrs.clone(),
        })
    }

    fn plugins(
        &self,
        config: &NodeConfig,
        machine: &Machine,
        platform: &Platform,
    ) -> Result<PluginWatcher, RecordError> {
        let settings = caravel_node_plugins::Settings {
            node_name: config.name.clone(),
            boot_id: machine.boot_id.clone(),
            data_dir: config.data_dir.clone(),
            kubelet_dir: config.kubelet_dir.clone(),
            cgroup_parent: config.cgroup_parent.clone(),
        };
        let csi = Csi::open(
            &settings,
            self.api.clone(),
            self.events.clone(),
            self.pods.clone(),
            self.health.clone(),
            platform.mounter.clone(),
        )?;
        let dra = Dra::open(&settings, self.api.clone(), self.events.clone())?;
        let devices = Devices::open(
            &settings,
            self.events.clone(),
            self.pods.clone(),
            dra.clone(),
        )?;
        Ok(PluginWatcher {
            settings,
            events: self.events.clone(),
            csi,
            devices,
            dra,
        })
    }
}
