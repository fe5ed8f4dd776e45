//! Connects to device plugins and watches their devices.
//!
//! `Devices` is the node's device manager, which has a `Resource` for each extended resource.
//! `Resource::plugin` is `Ok` with the connected plugin, or `Err` with the time at which the plugin
//! disconnected.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::names::qualified_name;
use caravel_kubelet::device_plugin::device_plugin_client::DevicePluginClient;
use caravel_kubelet::device_plugin::{self as api, Empty};
use caravel_node_state::record::RecordError;
use tokio::time::Instant;

use super::{Device, Devices, Plugin, Resource};
use crate::registration::RegistrationError;
use crate::socket::{self, RpcError, call};

const VERSION: &str = "v1beta1";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESOURCES: usize = 256;

#[derive(Debug, thiserror::Error)]
enum WatchError {
    #[error("a node has at most {MAX_RESOURCES} such resources")]
    TooManyResources,
    #[error("it closed the connection")]
    Closed,
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Record(#[from] RecordError),
}

pub(crate) async fn connect(
    resource: &str,
    endpoint: &Path,
    versions: &[String],
) -> Result<Plugin, RegistrationError> {
    check(resource, versions)?;
    let mut client = DevicePluginClient::new(socket::channel(endpoint)?);
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    // A plugin may register a moment before it listens, so retry unless the failure is definite.
    let options = loop {
        let response = call(CONNECT_TIMEOUT, Empty {}, |request| {
            client.get_device_plugin_options(request)
        })
        .await;
        match response {
            Err(failure) if !failure.is_final() && Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            Err(failure) => return Err(RegistrationError::Dial(failure)),
            Ok(options) => break options,
        }
    };
    Ok(Plugin {
        resource: resource.to_owned(),
        options,
        client,
    })
}

fn check(resource: &str, versions: &[String]) -> Result<(), RegistrationError> {
    // Use the API's rule for extended resource names. A ResourceQuota refers to the resource as
    // `requests.NAME`, so that name must be valid too. `qualified_name` lists a name's problems.
    let is_extended = resource.contains('/')
        && !resource.contains("kubernetes.io/")
        && !resource.starts_with("requests.")
        && qualified_name(&format!("requests.{resource}")).is_empty();
    if !is_extended {
        return Err(RegistrationError::ResourceName(resource.to_owned()));
    }
    if !versions.iter().any(|version| version == VERSION) {
        return Err(RegistrationError::DevicePluginVersion(VERSION));
    }
    Ok(())
}

/// Watches the devices until the plugin disconnects, or until another plugin registers the same
/// resource.
pub(crate) async fn watch(devices: &Devices, plugin: Plugin) {
    let subscription = Subscription {
        devices,
        plugin: Arc::new(plugin),
    };
    let resource = &subscription.plugin.resource;
    if let Err(error) = subscription.run().await {
        let message = format!("the device plugin of {resource} has stopped: {error}");
        devices
            .events
            .warn_node(&devices.settings.node_name, "DevicePluginStopped", message);
    }
}

/// A watch of one plugin's devices. Dropping the watch marks the plugin as disconnected.
///
/// Two plugins can serve one resource for a while, as during a rolling update. The newer plugin
/// takes the resource over with its first update. The older watch then stops at its next update,
/// and no longer changes the resource, even when it is dropped.
struct Subscription<'a> {
    devices: &'a Devices,
    plugin: Arc<Plugin>,
}

impl Subscription<'_> {
    async fn run(&self) -> Result<(), WatchError> {
        let (devices, name) = (self.devices, &self.plugin.resource);
        // Record the resource's name on disk. A container that requests a recorded resource cannot
        // start until it has been allocated devices.
        {
            let known = &mut devices.state.lock().resources;
            if known.len() >= MAX_RESOURCES && !known.contains(name) {
                return Err(WatchError::TooManyResources);
            }
            known.insert(name.clone());
        }
        devices.state.save().await?;
        let mut client = self.plugin.client.clone();
        let updates = client.list_and_watch(Empty {}).await;
        let mut updates = updates.map_err(RpcError::from)?.into_inner();
        let mut is_first = true;
        while let Some(update) = updates.message().await.map_err(RpcError::from)? {
            let resource = Resource {
                plugin: Ok(self.plugin.clone()),
                devices: update.all.into_iter().map(convert_device).collect(),
            };
            let is_current = devices.update_resources(|all| {
                // The first update takes the resource over from any earlier plugin.
                let is_current = is_first || self.resource_if_current(all).is_some();
                if is_current {
                    all.insert(name.clone(), resource);
                }
                is_current
            });
            if !is_current {
                return Ok(());
            }
            is_first = false;
        }
        Err(WatchError::Closed)
    }

    /// Returns the resource, unless another plugin has taken it over.
    fn resource_if_current<'a>(
        &self,
        all: &'a mut BTreeMap<String, Resource>,
    ) -> Option<&'a mut Resource> {
        let resource = all.get_mut(&self.plugin.resource)?;
        let connected = resource.plugin.as_ref().ok()?;
        Arc::ptr_eq(connected, &self.plugin).then_some(resource)
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        self.devices.update_resources(|all| {
            if let Some(resource) = self.resource_if_current(all) {
                resource.plugin = Err(Instant::now());
            }
        });
    }
}

fn convert_device(device: api::Device) -> (String, Device) {
    let nodes = device.topology.iter().flat_map(|topology| &topology.nodes);
    let converted = Device {
        is_healthy: device.health == "Healthy",
        numa_nodes: nodes.map(|node| node.id).collect(),
    };
    (device.id, converted)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_extended_resources_are_registered() {
        for (resource, expected) in [
            ("nvidia.com/gpu", true),
            ("nvidia.com/mig-1g.5gb", true),
            ("cpu", false),
            ("kubernetes.io/gpu", false),
            ("requests.example.com/gpu", false),
            ("example.com/a/b", false),
            ("example.com/", false),
        ] {
            let checked = super::check(resource, &["v1beta1".into()]);
            assert_eq!(checked.is_ok(), expected, "{resource}");
        }
    }
}
