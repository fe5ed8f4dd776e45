//! Tracks the devices of device plugins, and their allocation to containers. It follows upstream's
//! `pkg/kubelet/cm/devicemanager`.
//!
//! Devices are allocated when a container first starts, not at pod admission. After a reboot, a
//! container therefore waits for its plugin instead of failing its pod.

mod allocate;
pub(crate) mod cdi;
pub(crate) mod edits;
pub(crate) mod error;
mod expiry;
pub(crate) mod plugin;
mod pod_resources;
mod registrar;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use caravel_kubelet::device_plugin::Options;
use caravel_kubelet::device_plugin::device_plugin_client::DevicePluginClient;
use caravel_node_state::events::Events;
use caravel_node_state::pods::Pods;
use caravel_node_state::record::{Record, RecordError};
use k8s_openapi::api::core::v1::{ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::dra::Dra;
use crate::locks::Locks;
use crate::settings::Settings;
use edits::Edits;

#[derive(Clone)]
pub struct Devices {
    settings: Arc<Settings>,
    events: Events,
    pods: Pods,
    /// Dynamic Resource Allocation.
    dra: Dra,
    resources: Arc<Mutex<BTreeMap<String, Resource>>>,
    /// The `[capacity, allocatable]` of each resource.
    counts: watch::Sender<BTreeMap<String, [usize; 2]>>,
    state: Arc<Record<State>>,
    /// One lock for each resource.
    allocating: Locks,
}

pub(crate) struct Plugin {
    resource: String,
    options: Options,
    client: DevicePluginClient<Channel>,
}

struct Resource {
    /// The plugin, or the time at which it disconnected.
    plugin: Result<Arc<Plugin>, Instant>,
    devices: BTreeMap<String, Device>,
}

#[derive(Clone)]
struct Device {
    is_healthy: bool,
    numa_nodes: Vec<i64>,
}

/// The state that survives restarts, in the file `devices.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// The resources that plugins have registered. A container that requests such a resource cannot
    /// start until devices have been allocated to it.
    resources: BTreeSet<String>,
    allocations: Vec<Allocation>,
}

/// The devices of one resource in one container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Allocation {
    pod: String,
    container: String,
    resource: String,
    ids: BTreeSet<String>,
    /// Whether the container is an init container other than a sidecar. The pod's later containers
    /// may then reuse these devices.
    reusable: bool,
    /// Whether the plugin requires `PreStartContainer` before every start.
    pre_start: bool,
    /// The ID of the boot in which the plugin returned `edits`.
    boot: String,
    /// The environment variables, mounts and device nodes to add to the container.
    edits: Edits,
}

impl Devices {
    pub fn open(
        settings: &Settings,
        events: Events,
        pods: Pods,
        dra: Dra,
    ) -> Result<Self, RecordError> {
        Ok(Self {
            settings: Arc::new(settings.clone()),
            events,
            pods,
            dra,
            resources: Arc::default(),
            counts: watch::Sender::default(),
            state: Arc::new(open_record(&settings.data_dir)?),
            allocating: Locks::default(),
        })
    }

    /// Subscribes to `[capacity, allocatable]` of each resource.
    pub fn counts(&self) -> watch::Receiver<BTreeMap<String, [usize; 2]>> {
        self.counts.subscribe()
    }

    /// Frees the pod's devices. The pod's containers must have exited.
    pub async fn release(&self, uid: &str) {
        self.state
            .lock()
            .allocations
            .retain(|allocation| allocation.pod != uid);
        if let Err(error) = self.state.save().await {
            tracing::warn!(%error, "the release of devices is not recorded");
        }
    }

    /// Whether a device plugin has registered this resource. A registration from before the
    /// daemon's restart counts too.
    pub fn manages(&self, resource: &str) -> bool {
        let is_counted = self.counts.borrow().contains_key(resource);
        is_counted || self.state.lock().resources.contains(resource)
    }

    /// Returns the `allocatedResourcesStatus` of a pod's containers, by container name.
    pub fn health(&self, uid: &str) -> BTreeMap<String, Vec<ResourceStatus>> {
        let allocations: Vec<_> = {
            let state = self.state.lock();
            let own = state
                .allocations
                .iter()
                .filter(|allocation| allocation.pod == uid);
            own.map(|own| (own.container.clone(), own.resource.clone(), own.ids.clone()))
                .collect()
        };
        let resources = self.resources.lock();
        let mut statuses = BTreeMap::<String, Vec<ResourceStatus>>::new();
        for (container, name, ids) in allocations {
            let resource = resources
                .get(&name)
                .filter(|resource| resource.plugin.is_ok());
            let health_of = |id: String| {
                let health = match resource.and_then(|resource| resource.devices.get(&id)) {
                    Some(device) if device.is_healthy => "Healthy",
                    Some(_) => "Unhealthy",
                    None => "Unknown",
                };
                ResourceHealth {
                    resource_id: id,
                    health: Some(health.into()),
                    message: None,
                }
            };
            let healths = Some(ids.into_iter().map(health_of).collect());
            statuses.entry(container).or_default().push(ResourceStatus {
                name,
                resources: healths,
            });
        }
        statuses
    }

    /// Applies `change` to the resources, and publishes their new counts.
    fn update_resources<T>(&self, change: impl FnOnce(&mut BTreeMap<String, Resource>) -> T) -> T {
        let mut resources = self.resources.lock();
        let result = change(&mut resources);
        let count = |resource: &Resource| [resource.devices.len(), resource.healthy().count()];
        let counts = resources
            .iter()
            .map(|(name, resource)| (name.clone(), count(resource)));
        let counts = BTreeMap::from_iter(counts);
        self.counts.send_if_modified(|published| {
            let has_changed = *published != counts;
            *published = counts;
            has_changed
        });
        result
    }
}

impl Resource {
    /// No device is healthy while its plugin is disconnected.
    fn healthy(&self) -> impl Iterator<Item = (&String, &Device)> {
        self.devices
            .iter()
            .filter(|(_, device)| device.is_healthy && self.plugin.is_ok())
    }
}

fn open_record(data_dir: &Path) -> Result<Record<State>, RecordError> {
    Record::open(data_dir.join("devices.json"))
}

pub(crate) fn check_record(data_dir: &Path) -> Result<(), RecordError> {
    open_record(data_dir).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_written_by_an_earlier_release_is_read() {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/upgrade/plugins");
        let record = open_record(Path::new(fixtures)).unwrap();
        let state = record.lock();
        let allocation = &state.allocations[0];
        assert!(state.resources.contains(&allocation.resource));
        assert!(allocation.ids.contains("gpu-0") && allocation.pod == "pod-uid");
        let edits = &allocation.edits;
        assert_eq!(edits.env["VISIBLE"], "gpu-0");
        assert!(edits.mounts[0].read_only && edits.devices[0].permissions == "rw");
        assert_eq!(edits.cdi, ["example.com/gpu=0"]);
    }
}
