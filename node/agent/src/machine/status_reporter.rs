//! Writes the Node's status: when the node's state changes, when another client has overwritten the
//! status, and at long intervals otherwise.
//!
//! Never removes a label, taint or condition that somebody else set. Upstream: pkg/kubelet/kubelet_node_status.go.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use caravel_host::{blocking, spawn_blocking};
use caravel_images::{Image, Images};
use caravel_net::node::is_ready;
use caravel_node_plugins::Devices;
use caravel_node_state::api::{Api, code};
use caravel_node_state::events::{Events, Kind};
use caravel_node_state::health::Health;
use caravel_node_state::machine::{Machine, MachineInfo};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::registrar::Registrar;
use super::{cloud_provider, extended_resources, node_status};
use crate::config::NodeConfig;
use crate::container::handler;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the machine's state is read.
const PERIOD: Duration = Duration::from_secs(10);
/// How often the cached Node is checked, which needs no API request.
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// The delay after a change of devices. It batches the updates of a device plugin that reports
/// changes continuously.
const DEVICE_DEBOUNCE: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(crate) struct StatusReporter {
    pub config: Arc<NodeConfig>,
    pub api: Api,
    pub events: Events,
    pub machine: Arc<dyn MachineInfo>,
    pub images: Arc<dyn Images>,
    pub devices: Devices,
    pub health: watch::Receiver<Health>,
    /// Publishes the health that was last written to the API.
    pub reported_health: watch::Sender<Health>,
    pub registered_node: watch::Receiver<Node>,
    /// The watch cache, which holds this Node. It shows what others have written, such as
    /// `Ready=Unknown` after the node was unreachable.
    pub nodes: Store<Node>,
    /// Registers a deleted Node again.
    pub registrar: Registrar,
    /// Set by the first run, so that a restart of this task does not repeat the start-up Events.
    pub has_started: Arc<AtomicBool>,
}

/// The inputs of one status.
struct Observed {
    health: Health,
    machine: Machine,
    images: Vec<Image>,
    /// The capacity and the allocatable amount of each device plugin's resource.
    devices: BTreeMap<String, [usize; 2]>,
}

impl Observed {
    fn differs(&self, other: &Self) -> bool {
        self.health != other.health
            || self.images != other.images
            || self.devices != other.devices
            || self.machine.size() != other.machine.size()
    }
}

impl StatusReporter {
    pub async fn run(mut self) -> Infallible {
        let mut node = self.registered_node.borrow().clone();
        if !self.has_started.swap(true, Ordering::Relaxed) {
            self.start(&node).await;
        }
        let mut last_written: Option<Observed> = None;
        let mut was_cached = false;
        // The status in the response to the last write, and the time of that response.
        let mut stored = node.status.clone();
        let mut written_at = Instant::now();
        // The version from the watch cache that last replaced `node`.
        let mut last_adopted: Option<Arc<Node>> = None;
        let mut devices = self.devices.counts();
        loop {
            // The supervisor reports a stall if this guard is held for too long.
            let stall_guard = caravel_supervisor::busy();
            devices.mark_unchanged();
            let observed = self.observe().await;
            let watched = self.nodes.get(&ObjectRef::new(&self.config.name));
            // If the Node has left the cache, write anyway: a 404 confirms the deletion, and the node then registers again.
            let is_deleted = was_cached && watched.is_none();
            was_cached = watched.is_some();
            // Replace `node` with the watched Node if the watched one is newer. Also do so if it is
            // still older a whole `PERIOD` after the last write, which means that the datastore was
            // restored from a backup.
            if let Some(watched) = watched
                && last_adopted
                    .as_ref()
                    .is_none_or(|known| !Arc::ptr_eq(known, &watched))
                && (revision(&watched) > revision(&node) || written_at.elapsed() >= PERIOD)
            {
                node = (*watched).clone();
                last_adopted = Some(watched);
            }
            if is_deleted
                || last_written
                    .as_ref()
                    .is_none_or(|last| last.differs(&observed))
                || !node_status::equal_except_conditions_and_volumes(
                    node.status.as_ref(),
                    stored.as_ref(),
                )
                || !node_status::has_conditions_of(&node, &observed.health)
                || !self.extended_resource_changes(&node).is_empty()
                || written_at.elapsed() >= self.config.status_report
            {
                match Box::pin(self.write(&node, &observed)).await {
                    Ok(written) => {
                        node = written;
                        stored.clone_from(&node.status);
                        written_at = Instant::now();
                        last_written = Some(observed);
                    }
                    Err(error) => {
                        drop(stall_guard);
                        tracing::warn!(%error, "node status not written");
                        if code(&error) == Some(404) {
                            node = self.registrar.register().await;
                            last_written = None;
                        }
                        sleep(RETRY_DELAY).await;
                        continue;
                    }
                }
            }
            drop(stall_guard);
            let mut health = self.health.clone();
            tokio::select! {
                Ok(()) = health.changed() => {}
                Ok(()) = devices.changed() => sleep(DEVICE_DEBOUNCE).await,
                () = self.wait_for_wrong_status(&node) => {}
                () = sleep(PERIOD) => {}
            }
        }
    }

    async fn start(&mut self, node: &Node) {
        if is_ready(node) {
            // The daemon has restarted on a Ready node, so give the health checks time to pass
            // before the first write. Even a brief NotReady would remove the node's pods from their
            // Services.
            let _ = timeout(PERIOD, self.health.wait_for(Health::is_ready)).await;
        }
        let info = node
            .status
            .as_ref()
            .and_then(|status| status.node_info.as_ref());
        let boot_id = &self.registrar.machine.boot_id;
        if info.is_some_and(|info| !info.boot_id.is_empty() && info.boot_id != *boot_id) {
            let name = &self.config.name;
            let message = format!("Node {name} has been rebooted, boot id: {boot_id}");
            self.events.node(node, Kind::Warning, "Rebooted", message);
        }
        self.events
            .node(node, Kind::Normal, "Starting", "Starting kubelet.");
    }

    async fn observe(&mut self) -> Observed {
        let store = self.images.clone();
        let images = spawn_blocking(move || store.list_for_status()).await;
        let machine = blocking(|| self.machine.read(&self.config.kubelet_dir));
        let health = self.health.borrow_and_update().clone();
        let devices = self.devices.counts().borrow().clone();
        Observed {
            health,
            machine,
            images: images.unwrap_or_default(),
            devices,
        }
    }

    /// The extended resources whose `allocatable` must be corrected. `None` removes the entry.
    fn extended_resource_changes(&self, node: &Node) -> BTreeMap<String, Option<String>> {
        extended_resources::changes(node, |name| self.devices.manages(name))
    }

    fn patch(&self, node: &Node, observed: &Observed) -> serde_json::Value {
        let Observed {
            health,
            machine,
            images,
            devices,
        } = observed;
        let now = caravel_api::time::now();
        let mut status = node_status::status(&self.config, machine, images, health, node, now);
        status.runtime_handlers = Some(blocking(|| handler::all(&self.config.runtimes_dir)));
        let mut patch = serde_json::json!({"status": caravel_codec::to_value(&status)});
        node_status::replace_addresses(&mut patch, node, !self.config.external_ips.is_empty());
        // With a cloud provider, leave the addresses to the cloud controller manager.
        cloud_provider::adapt(&mut patch, node, self.config.provided_ips().as_deref());
        for (resource, amount) in self.extended_resource_changes(node) {
            patch["status"]["allocatable"][resource] = amount.into();
        }
        for (resource, [capacity, allocatable]) in devices {
            patch["status"]["capacity"][resource] = capacity.to_string().into();
            patch["status"]["allocatable"][resource] = allocatable.to_string().into();
        }
        patch
    }

    async fn write(&self, node: &Node, observed: &Observed) -> kube::Result<Node> {
        let name = &self.config.name;
        let nodes = caravel_client::Api::<Node>::all(self.api.client());
        let patch = self.patch(node, observed);
        let written = self
            .api
            .request(nodes.patch_status(name, &PatchParams::default(), &Patch::Strategic(&patch)))
            .await?;
        *self.config.daemon.reported.lock() = Some(written.clone());
        self.reported_health.send_replace(observed.health.clone());
        caravel_upgrade::readiness::record_ready_condition(observed.health.is_ready());
        if observed.health.is_ready() && !is_ready(node) {
            let message = format!("Node {name} status is now: NodeReady");
            self.events
                .node(&written, Kind::Normal, "NodeReady", message);
        }
        Ok(written)
    }

    /// Waits until the watched Node is newer than `known` and needs correcting. That is the case if
    /// the Node is not Ready, which would get its pods evicted, or if its extended resources have
    /// changed.
    async fn wait_for_wrong_status(&self, known: &Node) {
        let name = ObjectRef::new(&self.config.name);
        let needs_correction = |watched: Arc<Node>| {
            revision(&watched) > revision(known)
                && (!is_ready(&watched) || !self.extended_resource_changes(&watched).is_empty())
        };
        loop {
            sleep(WATCH_PERIOD).await;
            if self.nodes.get(&name).is_some_and(needs_correction) {
                return;
            }
        }
    }
}

fn revision(node: &Node) -> Option<u64> {
    node.metadata.resource_version.as_ref()?.parse().ok()
}
