//! Expires the extended resources whose device plugin has stopped. Such a resource's capacity drops
//! to zero, and the resource is removed once no pod requests it.
//!
//! [`Devices`] is the node's device manager. Its `state` is saved to disk, and lists the names of
//! the resources.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_supervisor::{Component, busy};
use tokio::time::Instant;

use super::{Devices, Resource};

/// The period of the check. After the daemon starts, plugins therefore have this long to register
/// again before their resources are reported as having no devices.
const CHECK_PERIOD: Duration = Duration::from_secs(30);
/// A resource keeps its capacity this long without its plugin, as in the kubelet.
const GRACE: Duration = Duration::from_secs(300);

impl Devices {
    /// Returns the supervised task. It is auxiliary, so its health does not affect the node's
    /// readiness.
    pub fn expiry_component(&self) -> Component {
        Component::restarting("device-expiry", self.clone(), run).auxiliary()
    }
}

async fn run(devices: Devices) {
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        // While this guard lives, the supervisor checks that the task is not stalled.
        let _stall_guard = busy();
        let saved_names = devices.state.lock().resources.clone();
        let removed = devices.update_resources(|all| {
            // Add the resources from before a restart whose plugins have not registered again.
            // `plugin: Err(time)` means that the plugin has been disconnected since that time.
            for name in saved_names {
                all.entry(name).or_insert(Resource {
                    plugin: Err(Instant::now()),
                    devices: BTreeMap::new(),
                });
            }
            let expired = all.extract_if(.., |name, resource| {
                let has_expired = resource
                    .plugin
                    .as_ref()
                    .is_err_and(|at| at.elapsed() > GRACE);
                // The first check after the expiry only clears the devices, so that a capacity of
                // zero is reported. A later check removes the resource.
                has_expired
                    && std::mem::take(&mut resource.devices).is_empty()
                    && !is_requested(&devices, name)
            });
            Vec::from_iter(expired.map(|(name, _)| name))
        });
        devices
            .state
            .lock()
            .resources
            .retain(|name| !removed.contains(name));
        let _ = devices.state.save().await;
    }
}

fn is_requested(devices: &Devices, resource: &str) -> bool {
    let pods = devices.pods.list();
    let mut specs = pods.iter().filter_map(|view| view.pod.spec.as_ref());
    specs.any(|spec| caravel_pod::resources::requests(spec).contains_key(resource))
}
