//! Writes the Node's status: when the node's state changes, when another client has overwritten the
//! status, and at long intervals otherwise.
//!
//! Never removes a label, taint or condition that somebody else set.
//! Upstream: pkg/kubelet/kubelet_node_status.go.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use caravel_client::fence::Cluster;
use caravel_host::{blocking, spawn_blocking};
use caravel_images::{Image, Images};
use caravel_net::node::is_ready;
use caravel_node_plugins::Devices;
use caravel_node_state::api::{Api, code};
use caravel_node_state::events::{Events, Kind};
use caravel_node_state::health::Health;
use caravel_node_state::machine::{Machine, MachineInfo};
use k8s_openapi::api::core::v1::{Node, NodeStatus};
use kube::api::{Patch, PatchParams};
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::registrar::Registrar;
use super::{cloud_provider, extended_resources, node_status};
use crate::config::NodeConfig;
use crate::config::daemon::Membership;
use crate::container::handler;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the machine's state is read.
const PERIOD: Duration = Duration::from_secs(10);
/// How often the cached Node is checked, which needs no API request.
const CACHE_CHECK_PERIOD: Duration = Duration::from_secs(1);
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
    /// Registers the Node again if a restore of the datastore has lost it.
    pub registrar: Registrar,
    /// Set by the first run, so that a restart of this task does not repeat the start-up Events.
    pub has_started: Arc<AtomicBool>,
}

/// The inputs of one status.
struct Observed {
    /// A write after each restore shows whether the Node has survived that restore.
    cluster: Option<Cluster>,
    health: Health,
    machine: Machine,
    images: Vec<Image>,
    /// The capacity and the allocatable amount of each device plugin's resource.
    devices: BTreeMap<String, [usize; 2]>,
}

impl Observed {
    fn differs(&self, other: &Self) -> bool {
        self.cluster != other.cluster
            || self.health != other.health
            || self.images != other.images
            || self.devices != other.devices
            || self.machine.size() != other.machine.size()
    }
}

/// The stored Node as far as this task knows it, and the last write to it.
struct Tracker {
    /// The response to the last write, or a version from the watch cache.
    node: Node,
    /// The inputs of the last write. If it is `None`, the status must be written.
    written_inputs: Option<Observed>,
    /// The status in the response to the last write, and the time of that response.
    written_status: Option<NodeStatus>,
    written_at: Instant,
    /// Whether the watch cache had the Node at the last check.
    was_cached: bool,
    /// The version from the watch cache that last replaced `node`.
    last_adopted: Option<Arc<Node>>,
}

impl Tracker {
    fn new(node: Node) -> Self {
        Self {
            written_inputs: None,
            written_status: node.status.clone(),
            written_at: Instant::now(),
            was_cached: false,
            last_adopted: None,
            node,
        }
    }

    /// Replaces `node` with the version from the watch cache, unless the cache may be lagging
    /// behind this task's last write. Each version is adopted at most once.
    fn adopt_if_current(&mut self, cached: Arc<Node>) {
        if let Some(adopted) = &self.last_adopted
            && Arc::ptr_eq(adopted, &cached)
        {
            return;
        }
        // Normally only a higher revision is newer. But restoring the datastore from a backup can
        // lower the revision. So once the cache has had a whole `PERIOD` to catch up with the last
        // write, its version is trusted whatever its revision.
        if revision(&cached) > revision(&self.node) || self.written_at.elapsed() >= PERIOD {
            self.node = (*cached).clone();
            self.last_adopted = Some(cached);
        }
    }

    fn record_write(&mut self, response: Node, inputs: Observed) {
        self.node = response;
        self.written_status.clone_from(&self.node.status);
        self.written_at = Instant::now();
        self.written_inputs = Some(inputs);
    }

    fn have_inputs_changed(&self, observed: &Observed) -> bool {
        self.written_inputs
            .as_ref()
            .is_none_or(|written| written.differs(observed))
    }

    /// Whether another client has changed the fields that this node writes.
    fn was_overwritten(&self, health: &Health) -> bool {
        let are_fields_intact = node_status::equal_except_conditions_and_volumes(
            self.node.status.as_ref(),
            self.written_status.as_ref(),
        );
        !are_fields_intact || !node_status::has_conditions_of(&self.node, health)
    }
}

impl StatusReporter {
    /// Repeats these steps:
    ///
    /// 1. Read the machine's state.
    /// 2. Check the Node in the watch cache.
    /// 3. Write the status if that is needed.
    /// 4. Wait for a change, or for `PERIOD`.
    pub async fn run(mut self) -> Infallible {
        let node = self.registered_node.borrow().clone();
        let is_first_run = !self.has_started.swap(true, Ordering::Relaxed);
        if is_first_run {
            self.start(&node).await;
        }
        let mut tracker = Tracker::new(node);
        let mut device_counts = self.devices.counts();
        loop {
            // If this guard is held too long, the daemon's supervisor reports the task as stuck.
            let stall_guard = caravel_supervisor::busy();
            device_counts.mark_unchanged();
            let observed = self.observe().await;

            let cached = self.nodes.get(&ObjectRef::new(&self.config.name));
            let has_left_cache = tracker.was_cached && cached.is_none();
            tracker.was_cached = cached.is_some();
            if let Some(cached) = cached {
                tracker.adopt_if_current(cached);
            }

            // A Node that has left the cache is probably deleted. Write anyway: if that fails with
            // 404, the registrar decides whether the Node is created again.
            if has_left_cache || self.needs_write(&tracker, &observed) {
                match Box::pin(self.write(&tracker.node, &observed)).await {
                    Ok(response) => tracker.record_write(response, observed),
                    Err(error) => {
                        drop(stall_guard);
                        tracing::warn!(%error, "node status not written");
                        if code(&error) == Some(404) {
                            tracker.node = self.registrar.register().await;
                            tracker.written_inputs = None;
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
                Ok(()) = device_counts.changed() => sleep(DEVICE_DEBOUNCE).await,
                () = self.wait_for_wrong_status(&tracker.node) => {}
                () = sleep(PERIOD) => {}
            }
        }
    }

    fn needs_write(&self, tracker: &Tracker, observed: &Observed) -> bool {
        tracker.have_inputs_changed(observed)
            || tracker.was_overwritten(&observed.health)
            || !self.extended_resource_changes(&tracker.node).is_empty()
            || tracker.written_at.elapsed() >= self.config.status_report
    }

    /// Runs once before the first write, and emits the start-up Events.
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
        let image_store = self.images.clone();
        let images = spawn_blocking(move || image_store.list_for_status()).await;
        let machine = blocking(|| self.machine.read(&self.config.kubelet_dir));
        let health = self.health.borrow_and_update().clone();
        let devices = self.devices.counts().borrow().clone();
        Observed {
            cluster: blocking(|| self.config.daemon.cluster()),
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
            ..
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
        if !self.config.is_offline() {
            let membership = Membership::Registered(observed.cluster.clone());
            *self.config.daemon.membership.lock() = membership;
        }
        self.reported_health.send_replace(observed.health.clone());
        caravel_upgrade::readiness::record_ready_condition(observed.health.is_ready());
        if observed.health.is_ready() && !is_ready(node) {
            let message = format!("Node {name} status is now: NodeReady");
            self.events
                .node(&written, Kind::Normal, "NodeReady", message);
        }
        Ok(written)
    }

    /// Waits until the cached Node is newer than `known` and needs correcting. That is the case if
    /// the Node is not Ready, which would get its pods evicted, or if its extended resources have
    /// changed.
    async fn wait_for_wrong_status(&self, known: &Node) {
        let name = ObjectRef::new(&self.config.name);
        let needs_correction = |cached: Arc<Node>| {
            revision(&cached) > revision(known)
                && (!is_ready(&cached) || !self.extended_resource_changes(&cached).is_empty())
        };
        loop {
            sleep(CACHE_CHECK_PERIOD).await;
            if self.nodes.get(&name).is_some_and(needs_correction) {
                return;
            }
        }
    }
}

fn revision(node: &Node) -> Option<u64> {
    node.metadata.resource_version.as_ref()?.parse().ok()
}
