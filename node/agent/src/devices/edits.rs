//! What a device adds to a container. Pure.

use std::collections::BTreeMap;

use caravel_kubelet::device_plugin::Allocation;
use caravel_runtime::{ContainerSpec, Device, Hook, Mount};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Edits {
    /// The container's own variables win over these.
    pub(super) env: BTreeMap<String, String>,
    pub(super) mounts: Vec<Mount>,
    pub(super) devices: Vec<Device>,
    /// Names of CDI devices. They are resolved at each start, since their files change with the driver.
    pub(super) cdi: Vec<String>,
    /// These come from CDI, and win over the container's.
    #[serde(skip)]
    pub(super) forced_env: BTreeMap<String, String>,
    #[serde(skip)]
    pub(super) hooks: Vec<Hook>,
    #[serde(skip)]
    pub(super) groups: Vec<u32>,
}

impl From<Allocation> for Edits {
    fn from(it: Allocation) -> Self {
        let mounts = it.mounts.into_iter();
        let devices = it.devices.into_iter().map(|it| Device {
            source: it.host_path.into(),
            target: it.container_path.into(),
            permissions: it.permissions,
            ..Default::default()
        });
        let annotations = it.annotations.iter();
        let annotated = annotations.filter(|(key, _)| key.starts_with("cdi.k8s.io/"));
        let annotated = annotated.flat_map(|it| it.1.split(',').map(str::to_owned));
        Self {
            env: it.env,
            mounts: (mounts.map(|it| Mount::bind(it.host_path, it.container_path, it.read_only)))
                .collect(),
            devices: devices.collect(),
            cdi: annotated
                .chain(it.cdi.into_iter().map(|it| it.name))
                .collect(),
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

    /// `is_own` tells the variables that the pod sets, as opposed to its image. The first mount or device at a path stays.
    pub fn apply(self, spec: &mut ContainerSpec, is_own: impl Fn(&str) -> bool) {
        let env = self.env.into_iter().filter(|it| !is_own(&it.0));
        for (name, value) in env.chain(self.forced_env) {
            spec.env.retain(|it| it.0 != name);
            spec.env.push((name, value));
        }
        for mount in self.mounts {
            if spec.mounts.iter().all(|it| it.target != mount.target) {
                let foreign = true;
                spec.mounts.push(Mount { foreign, ..mount });
            }
        }
        for device in self.devices {
            if spec.devices.iter().all(|it| it.target != device.target) {
                spec.devices.push(device);
            }
        }
        spec.hooks.extend(self.hooks);
        spec.user.supplemental.extend(self.groups);
    }
}
