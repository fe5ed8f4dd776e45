//! Devices of device plugins: what the node has, and which container has which. Follows `pkg/kubelet/cm/devicemanager`.
//!
//! A container gets its devices when it first starts, so after a reboot it waits for its plugin instead of failing its pod.

pub(crate) mod allocate;
mod cdi;
mod edits;
pub(crate) mod plugin;
pub(crate) mod pod_resources;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use caravel_kubelet::device_plugin::Options;
use caravel_kubelet::device_plugin::device_plugin_client::DevicePluginClient;
use k8s_openapi::api::core::v1::{ResourceHealth, ResourceStatus};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::plugins::Locks;
use crate::plugins::record::Record;
use edits::Edits;

pub(crate) struct Devices {
    resources: Mutex<BTreeMap<String, Resource>>,
    /// Capacity and allocatable of each resource, for the Node's status.
    pub counts: watch::Sender<BTreeMap<String, [usize; 2]>>,
    state: Record<State>,
    allocating: Locks,
}

pub(crate) struct Plugin {
    resource: String,
    options: Options,
    client: DevicePluginClient<Channel>,
}

struct Resource {
    /// The plugin, or since when there is none.
    plugin: Result<Arc<Plugin>, Instant>,
    devices: BTreeMap<String, Device>,
}

#[derive(Clone)]
struct Device {
    is_healthy: bool,
    numa_nodes: Vec<i64>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// Resources that a plugin has registered. A container that asks for one does not start without devices.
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
    /// Of an init container that ends: the pod's later containers may have these devices too.
    reusable: bool,
    /// The plugin wants to be called before every start.
    pre_start: bool,
    /// The boot in which the plugin gave the edits.
    boot: String,
    edits: Edits,
}

impl Devices {
    pub fn open(data_dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            resources: Mutex::default(),
            counts: watch::Sender::default(),
            state: Record::open(data_dir.join("devices.json"))?,
            allocating: Locks::default(),
        })
    }

    /// The pod's containers are gone.
    pub async fn release(&self, uid: &str) {
        self.state.lock().allocations.retain(|it| it.pod != uid);
        if let Err(error) = self.state.save().await {
            tracing::warn!(error, "the release of devices is not recorded");
        }
    }

    /// Whether a device plugin counts this resource, now or before the daemon started.
    pub fn manages(&self, resource: &str) -> bool {
        let is_counted = self.counts.borrow().contains_key(resource);
        is_counted || self.state.lock().resources.contains(resource)
    }

    /// `allocatedResourcesStatus` of a pod's containers, by their names.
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
            let health = |id: String| {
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
            let resources = Some(ids.into_iter().map(health).collect());
            statuses
                .entry(container)
                .or_default()
                .push(ResourceStatus { name, resources });
        }
        statuses
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<String, Resource>) -> T) -> T {
        let mut resources = self.resources.lock();
        let result = change(&mut resources);
        let count = |it: &Resource| [it.devices.len(), it.healthy().count()];
        let counts = resources.iter().map(|(name, it)| (name.clone(), count(it)));
        let counts = BTreeMap::from_iter(counts);
        (self.counts).send_if_modified(|old| std::mem::replace(old, counts.clone()) != counts);
        result
    }
}

impl Resource {
    /// None while the plugin is away.
    fn healthy(&self) -> impl Iterator<Item = (&String, &Device)> {
        (self.devices.iter()).filter(|it| it.1.is_healthy && self.plugin.is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_record_is_read() {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/upgrade/plugins");
        let devices = Devices::open(Path::new(fixtures)).unwrap();
        let state = devices.state.lock();
        let allocation = &state.allocations[0];
        assert!(state.resources.contains(&allocation.resource));
        assert!(allocation.ids.contains("gpu-0") && allocation.pod == "pod-uid");
        let edits = &allocation.edits;
        assert_eq!(edits.env["VISIBLE"], "gpu-0");
        assert!(edits.mounts[0].read_only && edits.devices[0].permissions == "rw");
        assert_eq!(edits.cdi, ["example.com/gpu=0"]);
    }
}
