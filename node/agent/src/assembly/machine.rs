//! Assembles the components that manage the machine and its Node object.
//!
//! A *component* is a named task of the daemon, which a supervisor watches. `Assembly` holds the
//! handles that components share. Each method here builds one component, with these properties:
//!
//! - `restarting`: the component is restarted when it exits.
//! - `essential`: its exit stops the daemon.
//! - `finite`: it is expected to return.
//! - `auxiliary`: the node stays Ready if it fails.
//!
//! A component sets a flag in `gates` when its start-up step is complete.

use std::sync::Arc;

use caravel_node_state::events::EventWriter;
use caravel_supervisor::Component;

use super::Assembly;
use crate::machine::annotations::Annotator;
use crate::machine::annotations::free_space::FreeSpace;
use crate::machine::component_health::{COMPONENT_HEALTH, ComponentHealth, NODE_STATUS};
use crate::machine::lease::Renewer;
use crate::machine::pod_cgroup::PodCgroup;
use crate::machine::registrar::Registrar;
use crate::machine::registration::Registration;
use crate::machine::runtime_check::RuntimeCheck;
use crate::machine::shutdown::GracefulShutdown;
use crate::machine::status_reporter::StatusReporter;

impl Assembly {
    pub fn component_health(&self) -> Component {
        let inputs = ComponentHealth {
            statuses: self.config.daemon.statuses.clone(),
            health: self.shared.health.clone(),
        };
        Component::restarting(COMPONENT_HEALTH, inputs, ComponentHealth::run)
    }

    /// Limits the cgroup that contains all pods. Returns `None` in a simulation, which lacks the
    /// built-in runtime (`shims`).
    pub fn pod_cgroup(&self) -> Option<Component> {
        let inputs = PodCgroup {
            kubelet_dir: self.config.kubelet_dir.clone(),
            reserved: self.config.reserved.clone(),
            eviction: self.config.eviction.clone(),
            pod_max_pids: self.config.pod_max_pids,
            machine: self.platform.machine.clone(),
            shims: self.platform.shims.clone()?,
            limited: self.gates.cgroup_limited.clone(),
        };
        Some(Component::restarting("pod-cgroup", inputs, PodCgroup::run).auxiliary())
    }

    pub fn runtime_check(&self) -> Component {
        let inputs = RuntimeCheck {
            runtime: self.platform.runtime.clone(),
            runtimes_dir: self.config.runtimes_dir.clone(),
            health: self.shared.health.clone(),
            start_failed: self.start_failed.clone(),
            startup_may_continue: self.gates.runtime_checked.clone(),
        };
        Component::restarting("runtime-check", inputs, RuntimeCheck::run)
    }

    /// Prepares CNI, and inspects the machine's own network interface. The inspection yields the
    /// network health and the annotations that the Node registers with.
    pub fn network_setup(&self) -> Component {
        let prepare_cni = self.network.prepare_cni();
        let observe_uplink = self
            .network
            .observe_uplink(self.platform.network.interfaces());
        let prepared = self.gates.network_prepared.clone();
        let steps = async move {
            prepare_cni.await;
            observe_uplink.await;
            prepared.send_replace(true);
        };
        Component::essential("network-setup", steps).finite()
    }

    fn registrar(&self) -> Registrar {
        Registrar {
            config: self.config.clone(),
            machine: self.machine_at_start.clone(),
            api: self.shared.api.clone(),
            health: self.shared.health.subscribe(),
            annotations: self.shared.annotations.clone(),
            csi: self.plugins.csi.clone(),
        }
    }

    pub fn registration(&self) -> Component {
        let inputs = Registration {
            registrar: self.registrar(),
            connectivity: self.shared.connectivity.clone(),
            desired_static_pods: self.desired_static_pods.subscribe(),
            network: self.network.standalone(),
            health: self.shared.health.clone(),
            node: self.initial_node.clone(),
            registered: self.gates.registered.clone(),
        };
        Component::restarting("registration", inputs, Registration::run).finite()
    }

    pub fn lease(&self) -> Component {
        let inputs = Renewer {
            node: self.config.name.clone(),
            connector: self.platform.connector.clone(),
            period: self.config.lease_renew,
            registered: self.gates.registered.subscribe(),
            // The deadlines of the pods that may run only while the node renews its Lease.
            ledger: self.fencing.clone(),
            enforcer: self.platform.enforcer.clone(),
            heartbeat: self.shared.heartbeat.clone(),
            statuses: self.config.daemon.statuses.clone(),
            events: self.shared.events.clone(),
        };
        Component::restarting("lease", inputs, Renewer::run)
    }

    pub fn node_status(&self) -> Component {
        let inputs = StatusReporter {
            config: self.config.clone(),
            api: self.shared.api.clone(),
            events: self.shared.events.clone(),
            machine: self.platform.machine.clone(),
            images: self.platform.images.clone(),
            devices: self.plugins.devices.clone(),
            health: self.shared.health.subscribe(),
            reported_health: self.reported_health.clone(),
            registered_node: self.initial_node.subscribe(),
            nodes: self.watches.own_node.store(),
            registrar: self.registrar(),
            has_started: Arc::default(),
        };
        Component::restarting(NODE_STATUS, inputs, StatusReporter::run)
    }

    pub fn node_annotations(&self) -> Component {
        let inputs = Annotator {
            node: self.config.name.clone(),
            network_mode: self.config.cni.mode,
            api: self.shared.api.clone(),
            annotations: self.shared.annotations.clone(),
            nodes: self.watches.own_node.store(),
        };
        Component::restarting("node-annotations", inputs, Annotator::run).auxiliary()
    }

    pub fn free_space(&self) -> Component {
        let inputs = FreeSpace {
            data_dir: self.config.data_dir.clone(),
            machine: self.platform.machine.clone(),
            annotations: self.shared.annotations.clone(),
            classes: self.watches.storage_classes.store(),
            classes_changed: Arc::default(),
        };
        self.watches.storage_classes.notify(&inputs.classes_changed);
        Component::restarting("free-space", inputs, FreeSpace::run).auxiliary()
    }

    pub fn event_writer(&self) -> Component {
        Component::restarting("event-writer", self.event_writer.clone(), EventWriter::run)
            .auxiliary()
    }

    pub fn graceful_shutdown(&self) -> Option<Component> {
        if self.config.drain.grace.is_zero() {
            return None;
        }
        let inputs = GracefulShutdown {
            drain: self.config.drain.clone(),
            offline: self.config.offline.clone(),
            pods: self.shared.pods.clone(),
            stop_requests: self.stop_requests.clone(),
            csi: self.plugins.csi.clone(),
            health: self.shared.health.clone(),
            reported_health: self.reported_health.subscribe(),
        };
        let component = Component::restarting("graceful-shutdown", inputs, GracefulShutdown::run);
        Some(component.finite().auxiliary())
    }
}
