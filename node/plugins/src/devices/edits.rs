//! The environment variables, mounts, device nodes and hooks that devices add to a container. This
//! module does no I/O.

use std::collections::BTreeMap;

use caravel_kubelet::device_plugin::Allocation;
use caravel_runtime::{ContainerSpec, Device, Hook, Mount};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Edits {
    /// Variables from device plugins. The container's own variables override them.
    pub(super) env: BTreeMap<String, String>,
    pub(super) mounts: Vec<Mount>,
    pub(super) devices: Vec<Device>,
    /// Names of Container Device Interface (CDI) devices. They are resolved at each start, since
    /// their spec files change when the driver is upgraded.
    pub(super) cdi: Vec<String>,
    /// Variables from CDI. They override the container's own variables.
    #[serde(skip)]
    pub(super) forced_env: BTreeMap<String, String>,
    #[serde(skip)]
    pub(super) hooks: Vec<Hook>,
    #[serde(skip)]
    pub(super) groups: Vec<u32>,
}

impl From<Allocation> for Edits {
    fn from(allocation: Allocation) -> Self {
        let mounts = allocation.mounts.into_iter();
        let mounts =
            mounts.map(|mount| Mount::bind(mount.host_path, mount.container_path, mount.read_only));
        let devices = allocation.devices.into_iter().map(|device| Device {
            source: device.host_path.into(),
            target: device.container_path.into(),
            permissions: device.permissions,
            ..Default::default()
        });
        // A plugin can name CDI devices both in annotations and in a field of their own.
        let mut cdi = Vec::new();
        for (key, names) in &allocation.annotations {
            if key.starts_with("cdi.k8s.io/") {
                cdi.extend(names.split(',').map(str::to_owned));
            }
        }
        cdi.extend(allocation.cdi.into_iter().map(|device| device.name));
        Self {
            env: allocation.env,
            mounts: mounts.collect(),
            devices: devices.collect(),
            cdi,
            ..Self::default()
        }
    }
}

impl Edits {
    pub(super) fn merge(&mut self, other: Self) {
        self.env.extend(other.env);
        self.mounts.extend(other.mounts);
        self.devices.extend(other.devices);
        self.cdi.extend(other.cdi);
    }

    /// Applies the edits to `spec`. A device plugin's variable overrides one from the image, but
    /// not one from the pod's spec. If several mounts or devices have the same path, the first one
    /// wins.
    pub fn apply(self, spec: &mut ContainerSpec, is_set_in_pod_spec: impl Fn(&str) -> bool) {
        let env = self
            .env
            .into_iter()
            .filter(|(name, _)| !is_set_in_pod_spec(name));
        for (name, value) in env.chain(self.forced_env) {
            spec.env.retain(|(existing, _)| *existing != name);
            spec.env.push((name, value));
        }
        for mount in self.mounts {
            if spec
                .mounts
                .iter()
                .all(|existing| existing.target != mount.target)
            {
                // `foreign` marks a source that belongs to the host, as with a `hostPath` volume.
                spec.mounts.push(Mount {
                    foreign: true,
                    ..mount
                });
            }
        }
        for device in self.devices {
            if spec
                .devices
                .iter()
                .all(|existing| existing.target != device.target)
            {
                spec.devices.push(device);
            }
        }
        spec.hooks.extend(self.hooks);
        spec.user.supplemental.extend(self.groups);
    }
}
