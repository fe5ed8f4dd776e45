//! The volumes that a pod's containers use. As in the kubelet, a node sets up only these volumes.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{EnvVar, Pod, Volume, VolumeDevice, VolumeMount};

use crate::spec::containers;

/// Returns the volumes that any container uses.
pub fn used(pod: &Pod) -> impl Iterator<Item = &Volume> {
    used_with(pod, &|_| true)
}

/// Returns the volumes that the init and main containers use. The volumes of an ephemeral container
/// are added if `includes_ephemeral` returns true for the container's name.
pub fn used_with<'a>(
    pod: &'a Pod,
    includes_ephemeral: &dyn Fn(&str) -> bool,
) -> impl Iterator<Item = &'a Volume> + use<'a> {
    let mut used_names = BTreeSet::new();
    for container in pod.spec.iter().flat_map(containers) {
        used_names.extend(volume_names(
            container.volume_mounts.as_deref(),
            container.volume_devices.as_deref(),
            container.env.as_deref(),
        ));
    }
    let ephemeral = pod.spec.iter().flat_map(|spec| &spec.ephemeral_containers);
    for container in ephemeral
        .flatten()
        .filter(|container| includes_ephemeral(&container.name))
    {
        used_names.extend(volume_names(
            container.volume_mounts.as_deref(),
            container.volume_devices.as_deref(),
            container.env.as_deref(),
        ));
    }
    let declared = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    declared.filter(move |volume| used_names.contains(volume.name.as_str()))
}

/// Returns a copy of the pod that declares only `volumes`.
pub fn restrict<'a>(pod: &Pod, volumes: impl Iterator<Item = &'a Volume>) -> Pod {
    let mut copy = pod.clone();
    copy.spec.get_or_insert_default().volumes = Some(volumes.cloned().collect());
    copy
}

fn volume_names<'a>(
    mounts: Option<&'a [VolumeMount]>,
    devices: Option<&'a [VolumeDevice]>,
    env: Option<&'a [EnvVar]>,
) -> impl Iterator<Item = &'a str> {
    let mounts = mounts.into_iter().flatten().map(|mount| &mount.name);
    let devices = devices.into_iter().flatten().map(|device| &device.name);
    let sources = env
        .into_iter()
        .flatten()
        .flat_map(|variable| &variable.value_from);
    let files = sources.flat_map(|source| &source.file_key_ref);
    let files = files.map(|file| &file.volume_name);
    mounts.chain(devices).chain(files).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_volume_is_used_by_a_mount_a_device_or_a_variable() {
        let volumes =
            ["unused", "init", "device", "file", "debug"].map(|name| json!({"name": name}));
        let variable = json!({"valueFrom": {"fileKeyRef": {"volumeName": "file"}}});
        let pod = serde_json::from_value(json!({"spec": {
            "volumes": volumes,
            "initContainers": [{"volumeMounts": [{"name": "init"}]}],
            "containers": [{"volumeDevices": [{"name": "device"}], "env": [variable]}],
            "ephemeralContainers": [{"name": "e", "volumeMounts": [{"name": "debug"}]}],
        }}))
        .unwrap();
        for (ephemeral, expected) in [("", "init device file"), ("e", "init device file debug")] {
            let used = used_with(&pod, &|name| name == ephemeral);
            let volume_names = Vec::from_iter(used.map(|volume| volume.name.as_str()));
            assert_eq!(volume_names.join(" "), expected);
        }
    }
}
