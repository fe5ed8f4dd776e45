//! Builds the node agent's supervised tasks (components) for importing, sharing and removing
//! images, for eviction, and for the CRI server. A function returns `None` if its task needs an
//! image store and the platform has none, as in a simulation.

use std::sync::Arc;

use caravel_image_peers::SettingSync;
use caravel_supervisor::Component;

use super::Assembly;
use crate::cri::CriServer;
use crate::machine::reload::ImageFiles;
use crate::pod::paths::PodPaths;
use crate::pressure::eviction::Eviction;
use crate::pressure::image_collection::ImageCollector;

impl Assembly {
    pub fn image_import(&self) -> Option<Component> {
        let mut directories = self.config.image_dirs.clone();
        directories.insert(0, self.config.data_dir.join("images"));
        let inputs = ImageFiles {
            node: self.config.name.clone(),
            node_events: self.shared.events.clone(),
            images: self.platform.image_store.clone()?,
            registries_path: self.config.registries.clone(),
            data_dir: self.config.data_dir.clone(),
            archive_directories: directories,
            imported: self.gates.images_imported.clone(),
        };
        let component = Component::restarting("image-import", inputs, ImageFiles::run);
        // Unpacking an archive can block for long, which must not count as a stall. `auxiliary`
        // keeps the node Ready if this component fails.
        Some(component.may_block().auxiliary())
    }

    /// Returns the component that applies the cluster-wide setting for sharing images between
    /// nodes. The setting is an annotation of a ServiceCIDR, which every node watches.
    pub fn embedded_registry(&self) -> Option<Component> {
        let inputs = SettingSync {
            peers: self.image_peers.clone()?,
            service_cidrs: self.watches.service_cidrs.store(),
            changed: Arc::default(),
            annotations: self.shared.annotations.clone(),
        };
        self.watches.service_cidrs.notify(&inputs.changed);
        Some(inputs.component())
    }

    pub fn image_collector(&self) -> ImageCollector {
        ImageCollector {
            node: self.config.name.clone(),
            thresholds: self.config.image_thresholds,
            paths: PodPaths::new(&self.config),
            runtime: self.platform.runtime.clone(),
            images: self.platform.images.clone(),
            machine: self.platform.machine.clone(),
            pods: self.shared.pods.clone(),
            events: self.shared.events.clone(),
            state: self.image_gc_state.clone(),
        }
    }

    pub fn eviction(&self) -> Component {
        let inputs = Eviction {
            node: self.config.name.clone(),
            policy: self.config.eviction.clone(),
            reserved: self.config.reserved.clone(),
            cgroup_parent: self.config.cgroup_parent.clone(),
            paths: PodPaths::new(&self.config),
            runtime: self.platform.runtime.clone(),
            machine: self.platform.machine.clone(),
            pods: self.shared.pods.clone(),
            stop_requests: self.stop_requests.clone(),
            health: self.shared.health.clone(),
            events: self.shared.events.clone(),
            kept_logs: self.kept_logs.clone(),
            images: self.image_collector(),
        };
        inputs.component()
    }

    pub fn cri(&self) -> Option<Component> {
        let inputs = CriServer {
            socket: self.config.daemon.cri_socket.clone(),
            run_dir: self.config.run_dir.clone(),
            data_dir: self.config.data_dir.clone(),
            pod_logs: self.config.pod_logs.clone(),
            cgroup_parent: self.config.cgroup_parent.clone(),
            runtime: self.platform.runtime.clone(),
            transitions: self.transitions.clone(),
            images: self.platform.image_store.clone()?,
            image_peers: self.image_peers.clone()?,
            collector: self.image_collector(),
            pods: self.shared.pods.clone(),
            health: self.shared.health.clone(),
            events: self.shared.events.clone(),
        };
        Some(inputs.component())
    }
}
