//! A pod's CSI volumes, persistent or inline, and their paths, which are the same as the kubelet's.

use std::path::{Path, PathBuf};

use caravel_api::ObjectMetaExt;
use caravel_api::csi::{digest, inline_handle};
use caravel_api::storage::claim_of;
use caravel_kubelet::csi::access::{Kind, Mount, Sharing};
use caravel_kubelet::csi::{Access, Empty, Feature, Mode};
use caravel_volumes::{Claimed, FetchedObjects, VolumeError};
use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, Pod, SecretReference};

const PLUGIN: &str = "plugins/kubernetes.io/csi";

#[derive(Clone, Debug, Default)]
pub(super) struct Volume {
    /// The name of the PersistentVolume, or of the inline volume in its pod.
    pub name: String,
    /// The volume's names in the pod's spec. A pod may use one claim under several names.
    pub names: Vec<String>,
    pub source: CSIPersistentVolumeSource,
    /// The PersistentVolumeClaim and its PersistentVolume, or `None` for an inline volume.
    pub claimed: Option<Claimed>,
    pub access_modes: Vec<String>,
    pub mount_options: Vec<String>,
    pub is_block: bool,
    pub read_only: bool,
}

/// Returns the pod's CSI volumes. `wanted` filters them by their names in the pod's spec. `objects`
/// holds the pod's claims and their PersistentVolumes.
pub(super) fn of_pod(
    pod: &Pod,
    objects: &FetchedObjects,
    wanted: impl Fn(&str) -> bool,
) -> Result<Vec<Volume>, VolumeError> {
    let mut found: Vec<Volume> = Vec::new();
    let all = pod.spec.iter().flat_map(|spec| &spec.volumes).flatten();
    for volume in all.filter(|volume| wanted(&volume.name)) {
        let names = vec![volume.name.clone()];
        if let Some(inline) = volume.csi.clone() {
            let uid = pod.metadata.uid();
            let secret = inline
                .node_publish_secret_ref
                .map(|secret| SecretReference {
                    name: Some(secret.name),
                    namespace: pod.metadata.namespace.clone(),
                });
            found.push(Volume {
                name: volume.name.clone(),
                names,
                read_only: inline.read_only == Some(true),
                access_modes: vec!["ReadWriteOnce".into()],
                source: CSIPersistentVolumeSource {
                    driver: inline.driver,
                    volume_handle: inline_handle(uid, &volume.name),
                    fs_type: inline.fs_type,
                    volume_attributes: inline.volume_attributes,
                    node_publish_secret_ref: secret,
                    ..Default::default()
                },
                ..Volume::default()
            });
        } else if let Some(claim) = claim_of(&pod.metadata, volume) {
            let bound = caravel_volumes::bound_volume(pod, volume, &claim, objects);
            let (spec, name) = bound.map_err(|cause| cause.of(&volume.name))?;
            let Some(source) = spec.csi else { continue };
            let read_only = source.read_only == Some(true)
                || volume
                    .persistent_volume_claim
                    .iter()
                    .any(|claim| claim.read_only == Some(true));
            match found
                .iter_mut()
                .find(|other| other.claimed.is_some() && other.name == name)
            {
                Some(same) => {
                    same.names.extend(names);
                    // The volume is read-only only if every use of the claim is.
                    same.read_only &= read_only;
                }
                None => found.push(Volume {
                    name,
                    names,
                    source,
                    claimed: objects.claims.get(&claim).cloned(),
                    access_modes: spec.access_modes.unwrap_or_default(),
                    mount_options: spec.mount_options.unwrap_or_default(),
                    is_block: spec.volume_mode.as_deref() == Some("Block"),
                    read_only,
                }),
            }
        }
    }
    Ok(found)
}

impl Volume {
    pub fn staging_path(&self, kubelet_dir: &Path) -> PathBuf {
        let (plugin, source) = (kubelet_dir.join(PLUGIN), &self.source);
        if self.is_block {
            plugin.join("volumeDevices/staging").join(&self.name)
        } else {
            (plugin.join(&source.driver))
                .join(digest(&[&source.volume_handle]))
                .join("globalmount")
        }
    }

    pub fn target_path(&self, kubelet_dir: &Path, uid: &str) -> PathBuf {
        let name = &self.name;
        kubelet_dir.join(if self.is_block {
            format!("{PLUGIN}/volumeDevices/publish/{name}/{uid}")
        } else {
            format!("pods/{uid}/volumes/kubernetes.io~csi/{name}/mount")
        })
    }

    /// Returns the CSI `VolumeCapability`. `features` are the driver's node capabilities, and
    /// `group` is the pod's `fsGroup`.
    pub fn access(&self, features: &[Feature], group: Option<i64>) -> Access {
        let has_multi_writer = features.contains(&Feature::MultiWriter);
        let mode = match self.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => Mode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => Mode::MultiNodeMultiWriter,
            _ if !has_multi_writer => Mode::SingleNodeWriter,
            Some("ReadWriteOncePod") => Mode::SingleNodeSingleWriter,
            _ => Mode::SingleNodeMultiWriter,
        };
        let group = group.filter(|_| features.contains(&Feature::MountGroup));
        let kind = if self.is_block {
            Kind::Block(Empty {})
        } else {
            Kind::Mount(Mount {
                fs_type: self.source.fs_type.clone().unwrap_or_default(),
                flags: self.mount_options.clone(),
                group: group.map(|group| group.to_string()).unwrap_or_default(),
            })
        };
        Access {
            kind: Some(kind),
            sharing: Some(Sharing { mode: mode.into() }),
        }
    }

    /// Whether the node must change the files' group to the pod's `fsGroup`. `policy` is the
    /// driver's `fsGroupPolicy`. A driver with `Feature::MountGroup` applies the group itself.
    pub fn needs_fs_group(&self, features: &[Feature], policy: Option<&str>) -> bool {
        let has_type = self
            .source
            .fs_type
            .iter()
            .any(|fs_type| !fs_type.is_empty());
        let is_read_write_once = self
            .access_modes
            .iter()
            .any(|mode| mode.starts_with("ReadWriteOnce"));
        if self.is_block || self.read_only || features.contains(&Feature::MountGroup) {
            return false;
        }
        match policy {
            Some("None") => false,
            Some("File") => true,
            _ => has_type && is_read_write_once,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(mode: &str, fs_type: &str) -> Volume {
        let mut volume = Volume::default();
        volume.access_modes.push(mode.into());
        volume.source.fs_type = Some(fs_type.into());
        volume
    }

    #[test]
    fn the_access_mode_depends_on_the_drivers_multi_writer_capability() {
        let multi_writer = [Feature::MultiWriter];
        for (mode, features, expected) in [
            ("ReadWriteOnce", &[][..], Mode::SingleNodeWriter),
            ("ReadWriteOncePod", &[], Mode::SingleNodeWriter),
            ("ReadWriteOnce", &multi_writer, Mode::SingleNodeMultiWriter),
            (
                "ReadWriteOncePod",
                &multi_writer,
                Mode::SingleNodeSingleWriter,
            ),
            ("ReadOnlyMany", &multi_writer, Mode::MultiNodeReaderOnly),
            ("ReadWriteMany", &[], Mode::MultiNodeMultiWriter),
        ] {
            let access = volume(mode, "").access(features, None);
            assert_eq!(access.sharing.unwrap().mode(), expected, "{mode}");
        }
    }

    #[test]
    fn fs_group_is_applied_according_to_the_drivers_policy() {
        for (mode, fs_type, features, policy, expected) in [
            ("ReadWriteOnce", "ext4", &[][..], None, true),
            ("ReadWriteOnce", "", &[], None, false),
            ("ReadWriteMany", "ext4", &[], None, false),
            ("ReadWriteMany", "", &[], Some("File"), true),
            ("ReadWriteOnce", "ext4", &[], Some("None"), false),
            ("ReadWriteOnce", "ext4", &[Feature::MountGroup], None, false),
        ] {
            let got = volume(mode, fs_type).needs_fs_group(features, policy);
            assert_eq!(got, expected, "{mode} {fs_type} {features:?} {policy:?}");
        }
    }
}
