//! Expires the resources whose device plugin has stopped: their capacity drops to zero, and are
//! removed once no pod requests them.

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
    pub fn expiry_component(&self) -> Component {
        Component::restarting("device-expiry", self.clone(), run).auxiliary()
    }
}

async fn run(devices: Devices) {
    loop {
        tokio::time::sleep(CHECK_PERIOD).await;
        let _round = busy();
        let known = devices.state.lock().resources.clone();
        let removed = devices.update_resources(|all| {
            // Add the resources from before a restart whose plugins have not registered again.
            // `Err` holds the time since which a plugin is disconnected.
            for name in known {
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
                // Report a capacity of zero for one round before removing the resource.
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
