//! Assembles the *components* that run pods: named tasks of the daemon, which a supervisor watches
//! and restarts. The [`Assembly`] holds the configuration, channels and handles that they share.

use std::sync::Arc;

use caravel_supervisor::Component;

use super::Assembly;
use crate::container::node_info::NodeInfo;
use crate::objects::cache::ObjectCache;
use crate::objects::claims::Claims;
use crate::objects::credentials::Credentials;
use crate::pod::actor::{Executors, NodeHandles};
use crate::pod::paths::PodPaths;
use crate::pod::steps::cni::CniPlugins;
use crate::pod::steps::container_spec::SpecBuilder;
use crate::pod::steps::environment::Environments;
use crate::pod::steps::image::ImagePuller;
use crate::pod::steps::logs::PodLogs;
use crate::pod::steps::network::SandboxNetwork;
use crate::pod::steps::sandbox::Sandboxes;
use crate::pod::steps::start::Containers;
use crate::pod::steps::status_writer::StatusWriter;
use crate::pod::steps::storage::StorageMonitor;
use crate::pod::steps::volumes::Volumes;
use crate::sources::bound::PodSource;
use crate::sources::static_pods::mirror::MirrorPods;
use crate::sources::static_pods::sources::ManifestReader;

impl Assembly {
    /// Returns the component that watches this node's pods, and starts a task for each. It is
    /// `graceful`, so it gets time to finish at shutdown.
    pub fn pod_source(&self) -> Component {
        let inputs = PodSource {
            config: self.config.clone(),
            api: self.shared.api.clone(),
            connectivity: self.shared.connectivity.clone(),
            runtime: self.platform.runtime.clone(),
            executors: Arc::new(self.executors()),
            node: NodeHandles {
                paths: PodPaths::new(&self.config),
                pods: self.shared.pods.clone(),
                events: self.shared.events.clone(),
                health: self.shared.health.subscribe(),
                stop_requests: self.stop_requests.clone(),
            },
            nodes: self.watches.own_node.store(),
            initial_node: self.initial_node.subscribe(),
            registered: self.gates.registered.subscribe(),
            desired_static_pods: self.desired_static_pods.subscribe(),
            mirrors: self.mirrors.clone(),
            // This channel yields the pod network once it is set up.
            network: self.network.pod_network_watch(),
            policies: self.network.policies(),
            rules_changed: self.network.rules_changed(),
            stop: self.stop.clone(),
        };
        Component::restarting(caravel_node_server::SYNC_LOOP, inputs, PodSource::run).graceful()
    }

    /// Returns the component that reads the manifests of static pods. It is `auxiliary`, so the
    /// node stays Ready if it fails.
    pub fn static_pods(&self) -> Component {
        let inputs = ManifestReader::new(
            &self.config,
            self.shared.events.clone(),
            self.desired_static_pods.clone(),
        );
        Component::restarting("static-pods", inputs, ManifestReader::run).auxiliary()
    }

    pub fn mirror_pods(&self) -> Component {
        let inputs = MirrorPods {
            node: self.config.name.clone(),
            api: self.shared.api.clone(),
            events: self.shared.events.clone(),
            nodes: self.watches.own_node.store(),
            desired: self.desired_static_pods.subscribe(),
            mirrors: self.mirrors.subscribe(),
        };
        Component::restarting("mirror-pods", inputs, MirrorPods::run).auxiliary()
    }

    /// Returns the component that maintains the archive of the logs of removed containers.
    pub fn log_retention(&self) -> Component {
        let api = (!self.config.is_offline()).then(|| self.shared.api.clone());
        self.kept_logs.component(api)
    }

    /// Returns the component that scrapes the metrics endpoints of this node's pods.
    pub fn pod_scraper(&self) -> Component {
        self.server.scraper(
            self.watches.feed.services.store(),
            self.shared.events.clone(),
        )
    }

    /// Builds the parts that all pods' tasks share for the actual work, such as pulling images and
    /// mounting volumes.
    fn executors(&self) -> Executors {
        let paths = PodPaths::new(&self.config);
        let node = NodeInfo::new(&self.config, self.platform.machine.clone());
        let objects = Arc::new(ObjectCache::new(
            self.shared.api.clone(),
            self.config.offline.clone(),
        ));
        let images = self.image_puller(objects.clone());
        let claims = Claims::new(
            &self.config,
            self.shared.api.clone(),
            self.plugins.csi.clone(),
            self.shared.pods.clone(),
        );
        let volumes = Volumes::new(
            paths.clone(),
            node.clone(),
            self.platform.mounter.clone(),
            objects.clone(),
            claims,
            self.shared.events.clone(),
        );
        let environments = Environments::new(
            node.clone(),
            objects,
            self.watches.feed.services.store(),
            self.watches.feed.services.synced(),
            self.shared.connectivity.clone(),
        );
        let specs = SpecBuilder::new(
            paths.clone(),
            node.clone(),
            environments,
            images.clone(),
            volumes.clone(),
            self.plugins.devices.clone(),
            self.shared.events.clone(),
        );
        Executors {
            images,
            volumes,
            network: self.sandbox_network(node.clone()),
            sandboxes: Sandboxes::new(
                &self.config,
                node,
                self.platform.runtime.clone(),
                self.shared.api.clone(),
                self.plugins.dra.clone(),
                self.plugins.devices.clone(),
            ),
            containers: Containers::new(
                paths.clone(),
                self.platform.runtime.clone(),
                specs,
                self.start_failed.clone(),
                self.shared.events.clone(),
            ),
            storage: StorageMonitor::new(
                &self.config,
                self.platform.machine.clone(),
                self.platform.runtime.clone(),
                self.platform.mounter.clone(),
                self.shared.api.clone(),
                self.shared.pods.clone(),
                self.shared.events.clone(),
            ),
            // The deadlines of the pods that may run only while the node renews its Lease.
            fencing: self.fencing.clone(),
            logs: PodLogs::new(paths, self.kept_logs.clone()),
            status: StatusWriter::new(self.shared.api.clone(), self.shared.connectivity.clone()),
        }
    }

    fn image_puller(&self, objects: Arc<ObjectCache>) -> ImagePuller {
        let credentials = Credentials::new(
            self.platform.images.clone(),
            self.shared.api.clone(),
            objects,
            self.shared.events.clone(),
        );
        ImagePuller::new(
            self.platform.images.clone(),
            self.gates.images_imported.subscribe(),
            self.image_peers.clone(),
            credentials,
            self.shared.connectivity.clone(),
            self.shared.events.clone(),
        )
    }

    fn sandbox_network(&self, node: NodeInfo) -> SandboxNetwork {
        let settings = Arc::new(self.config.network());
        let plugins = CniPlugins::new(
            settings.clone(),
            self.network.cni(),
            node,
            self.platform.runtime.clone(),
            self.shared.pods.clone(),
            self.shared.health.subscribe(),
            self.shared.events.clone(),
        );
        SandboxNetwork::new(settings, &self.network, plugins)
    }
}
