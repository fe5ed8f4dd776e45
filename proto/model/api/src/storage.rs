//! The annotations and finalizers of PersistentVolumes, PersistentVolumeClaims and StorageClasses,
//! with accessors. This module also has the settings of local-path, the built-in provisioner.
//!
//! Follows `k8s.io/component-helpers/storage/volume`. Binding itself is done by the controllers and
//! the scheduler.

pub mod csi;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// On a claim: binding has completed.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The controller chose the binding, rather than the user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// On a volume: the provisioner that created it and will delete it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// On a claim: the provisioner that should create its volume.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
pub const OLD_PROVISIONER: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// On a claim: the node that the scheduler chose for its first pod. Provisioning can then start.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The predecessor of `spec.storageClassName`, which still takes precedence.
pub const OLD_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const DEFAULT_CLASS_ANNOTATIONS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";

/// The name of the built-in provisioner, whose volumes are directories on nodes. k3s uses the same
/// name.
pub const LOCAL_PATH: &str = "rancher.io/local-path";

/// On a local-path volume: the parameter `nodePath` of its StorageClass, if the class had that
/// parameter.
pub const NODE_PATH: &str = "caravel.io/node-path";
/// On a local-path volume: `true` if a file system project quota limits its size, else `false`.
/// Volumes that earlier releases created lack this annotation.
pub const SIZE_ENFORCED: &str = "caravel.io/size-enforced";
/// On a Node: its [`Disks`], as JSON.
pub const FREE_SPACE: &str = "caravel.io/local-path-space";

/// The file system of each directory for local-path volumes on a node. The key is the
/// StorageClass's `nodePath`, or empty for the default directory. The value is `None` if the
/// directory is missing or not writable.
pub type Disks = BTreeMap<String, Option<Disk>>;

/// The file system of a directory for local-path volumes. Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// The device number, which is the same for all directories on one file system.
    pub device: u64,
    pub capacity: u64,
    pub available: u64,
}

/// The `parameters` of a StorageClass of the built-in provisioner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPathParameters {
    /// The directory on the node that holds the volumes, without a trailing slash. Empty for the
    /// node's default directory.
    pub node_path: String,
    /// Whether a volume is created even if no node has enough space for its size.
    pub overcommit: bool,
}

/// A parameter of a StorageClass that is unknown or invalid.
#[derive(Debug, thiserror::Error)]
#[error("parameter {name:?} of the StorageClass {why}")]
pub struct BadParameter {
    name: String,
    why: &'static str,
}

/// Parses the class's `parameters`.
///
/// # Errors
/// The error names the parameter that is unknown or invalid.
pub fn local_path_parameters(class: &StorageClass) -> Result<LocalPathParameters, BadParameter> {
    let mut found = LocalPathParameters {
        node_path: String::new(),
        overcommit: true,
    };
    for (name, value) in class.parameters.iter().flatten() {
        let refused = |why| BadParameter {
            name: name.clone(),
            why,
        };
        let path = value.trim_end_matches('/');
        match name.as_str() {
            "nodePath" if is_node_path(path) => found.node_path = path.to_owned(),
            "nodePath" => return Err(refused("must be a normalized absolute path other than /")),
            "overcommit" => {
                found.overcommit = value
                    .parse()
                    .map_err(|_| refused("must be true or false"))?;
            }
            _ => return Err(refused("is not supported")),
        }
    }
    Ok(found)
}

/// Whether `path` is a valid `nodePath`: absolute, normalized, and not the root.
pub fn is_node_path(path: &str) -> bool {
    let is_plain = |rest: &str| rest.split('/').all(|part| !matches!(part, "" | "." | ".."));
    path.len() <= 1024
        && !path.contains(char::is_control)
        && path.strip_prefix('/').is_some_and(is_plain)
}

fn bytes(resources: Option<&BTreeMap<String, Quantity>>) -> u64 {
    let size = resources.and_then(|all| crate::Quantity::try_from(all.get("storage")?).ok());
    size.map_or(0, |size| size.value().max(0).unsigned_abs())
}

pub fn volume_bytes(volume: &PersistentVolume) -> u64 {
    bytes(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

/// The size that the claim requests.
pub fn claim_bytes(claim: &PersistentVolumeClaim) -> u64 {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    bytes(resources.and_then(|requirements| requirements.requests.as_ref()))
}

pub fn annotation<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(name).map(String::as_str)
}

/// The claim's StorageClass. An empty name means that the claim binds only volumes without a class.
pub fn claim_class(claim: &PersistentVolumeClaim) -> &str {
    let from_spec = claim.spec.as_ref();
    let from_spec = from_spec.and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&claim.metadata, OLD_CLASS)
        .or(from_spec)
        .unwrap_or_default()
}

/// Whether the claim specifies a class, even the empty one.
pub fn has_class(claim: &PersistentVolumeClaim) -> bool {
    annotation(&claim.metadata, OLD_CLASS).is_some()
        || claim
            .spec
            .as_ref()
            .is_some_and(|spec| spec.storage_class_name.is_some())
}

pub fn volume_class(volume: &PersistentVolume) -> &str {
    let from_spec = volume.spec.as_ref();
    let from_spec = from_spec.and_then(|spec| spec.storage_class_name.as_deref());
    annotation(&volume.metadata, OLD_CLASS)
        .or(from_spec)
        .unwrap_or_default()
}

pub fn is_default(meta: &ObjectMeta) -> bool {
    DEFAULT_CLASS_ANNOTATIONS
        .iter()
        .any(|name| annotation(meta, name) == Some("true"))
}

/// The default StorageClass. If there are several, the newest wins. A tie goes to the first by
/// name.
pub fn default_class<'a>(
    classes: impl IntoIterator<Item = &'a StorageClass>,
) -> Option<&'a StorageClass> {
    let created = |class: &StorageClass| class.metadata.creation_timestamp.clone();
    classes
        .into_iter()
        .filter(|class| is_default(&class.metadata))
        .min_by(|a, b| {
            created(b)
                .cmp(&created(a))
                .then_with(|| a.metadata.name.cmp(&b.metadata.name))
        })
}

/// Whether binding is delayed until a pod that uses the claim is scheduled.
pub fn waits_for_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// The name of the claim behind a pod's volume: `<pod>-<volume>` for a generic ephemeral volume.
pub fn claim_of(pod: &ObjectMeta, volume: &Volume) -> Option<String> {
    if let Some(source) = &volume.persistent_volume_claim {
        return Some(source.claim_name.clone());
    }
    let pod = pod.name.as_deref().unwrap_or_default();
    volume
        .ephemeral
        .as_ref()
        .map(|_| format!("{pod}-{}", volume.name))
}

/// All claims that a pod uses, in its own namespace.
pub fn claims_of(pod: &Pod) -> impl Iterator<Item = String> {
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| claim_of(&pod.metadata, volume))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_newest_default_class_is_taken() {
        let class = |name: &str, created: &str, default: &str| -> StorageClass {
            serde_json::from_value(
                json!({"provisioner": "p", "metadata": {"name": name, "creationTimestamp": created,
                "annotations": {DEFAULT_CLASS_ANNOTATIONS[0]: default}}}),
            )
            .unwrap()
        };
        let classes = [
            class("old", "2026-01-01T00:00:00Z", "true"),
            class("b", "2026-01-02T00:00:00Z", "true"),
            class("a", "2026-01-02T00:00:00Z", "true"),
            class("other", "2026-01-03T00:00:00Z", "false"),
        ];
        let found = default_class(&classes).and_then(|class| class.metadata.name.as_deref());
        assert_eq!(found, Some("a"));
        assert_eq!(default_class(&classes[3..]), None);
    }

    #[test]
    fn parameters_of_the_built_in_provisioner() {
        // The expected value is the node path and `overcommit`, or `None` for an error.
        for (parameters, expected) in [
            (json!({}), Some(("", true))),
            (json!({"nodePath": "/mnt/a b/"}), Some(("/mnt/a b", true))),
            (json!({"overcommit": "false"}), Some(("", false))),
            (json!({"overcommit": "no"}), None),
            (json!({"nodePath": "/"}), None),
            (json!({"nodePath": "mnt"}), None),
            (json!({"nodePath": "/mnt/../etc"}), None),
            (json!({"pathPattern": "x"}), None),
        ] {
            let class = json!({"provisioner": LOCAL_PATH, "parameters": parameters});
            let found = local_path_parameters(&serde_json::from_value(class).unwrap()).ok();
            let found = found
                .as_ref()
                .map(|parsed| (&*parsed.node_path, parsed.overcommit));
            assert_eq!(found, expected, "{parameters}");
        }
    }

    #[test]
    fn the_legacy_class_annotation_overrides_the_spec() {
        for (claim, class, is_specified) in [
            (json!({"spec": {}}), "", false),
            (json!({"spec": {"storageClassName": ""}}), "", true),
            (json!({"spec": {"storageClassName": "a"}}), "a", true),
            (
                json!({"metadata": {"annotations": {OLD_CLASS: "b"}}, "spec": {"storageClassName": "a"}}),
                "b",
                true,
            ),
        ] {
            let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            assert_eq!(
                (claim_class(&claim), has_class(&claim)),
                (class, is_specified)
            );
        }
    }
}
