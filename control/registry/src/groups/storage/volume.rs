//! Defaults and validation of PersistentVolumes.
//!
//! The fields of provider-specific sources are not validated; the only check is that the volume has
//! exactly one source. Follows `pkg/registry/core/persistentvolume`, `ValidatePersistentVolume*` of
//! `pkg/apis/core/validation` and `pkg/api/persistentvolume`.

use std::path::Path as FilePath;

use caravel_api::FieldErrors;
use caravel_api::storage::{OLD_CLASS, annotation};
use k8s_openapi::api::core::v1::{
    NodeSelector, PersistentVolume, PersistentVolumeSpec, PersistentVolumeStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::json;

use super::claim::{self, VOLUME_MODES};
use crate::groups::core::pod::{placement, volume as pod_volume};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::difference::difference;
use crate::validation::error_list::{
    ErrorList, FieldPath, default_if_empty, non_empty, omit_empty,
};
use crate::validation::names;
use crate::validation::{node_labels, quantities};

const POLICIES: &[&str] = &["Delete", "Recycle", "Retain"];

impl Strategy for PersistentVolume {
    const RETURN_DELETED_OBJECT: bool = true;

    fn normalise(&mut self) {
        if let Some(spec) = &mut self.spec {
            normalise(spec);
        }
        if let Some(PersistentVolumeStatus {
            message,
            phase,
            reason,
            ..
        }) = &mut self.status
        {
            for member in [message, phase, reason] {
                omit_empty(member);
            }
        }
    }

    fn quantities(&self) -> Vec<&Quantity> {
        let capacity = self.spec.iter().filter_map(|spec| spec.capacity.as_ref());
        capacity.flat_map(|list| list.values()).collect()
    }

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        default_if_empty(&mut spec.persistent_volume_reclaim_policy, "Retain");
        spec.volume_mode
            .get_or_insert_with(|| "Filesystem".to_owned());
        if let Some(source) = &mut spec.host_path {
            source.type_.get_or_insert_with(String::new);
        }
        if let Some(source) = &mut spec.iscsi {
            default_if_empty(&mut source.iscsi_interface, "default");
        }
        default_if_empty(&mut self.status.get_or_insert_default().phase, "Pending");
    }

    fn prepare_create(&mut self) {
        self.status = Some(PersistentVolumeStatus {
            phase: Some("Pending".to_owned()),
            ..PersistentVolumeStatus::default()
        });
    }

    standard_methods!(prepare_update, prepare_status);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_spec(&mut errors, &spec_of(self), &FieldPath::Root.child("spec"));
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let (new, mut old) = (spec_of(self), spec_of(old));
        validate_spec(&mut errors, &new, &FieldPath::Root.child("spec"));
        let (new_source, old_source) = (only_source(&new), only_source(&old));
        if new_source != old_source {
            let at = FieldPath::Root.child("spec");
            let detail = format!(
                "spec.persistentvolumesource is immutable after creation\n{}",
                difference("spec", &json!(old_source), &json!(new_source))
            );
            errors.forbidden(&at.child("persistentvolumesource"), detail);
        }
        errors.immutable(
            &FieldPath::Root.child("volumeMode"),
            &new.volume_mode,
            &old.volume_mode,
        );
        // Once set, the node affinity is immutable, except that a beta label may be replaced by its
        // stable equivalent.
        if let Some(affinity) = &mut old.node_affinity {
            if let Some(old_nodes) = &mut affinity.required
                && let Some(new_nodes) = required_nodes(&new)
            {
                node_labels::rename_beta_labels(old_nodes, new_nodes);
            }
            errors.immutable(
                &FieldPath::Root.child("nodeAffinity"),
                &new.node_affinity,
                &old.node_affinity,
            );
        }
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let mut warnings = Vec::new();
        if annotation(&self.metadata, OLD_CLASS).is_some() {
            warnings.push(claim::class_annotation_warning());
        }
        if spec_of(self).persistent_volume_reclaim_policy.as_deref() == Some("Recycle") {
            warnings.push("spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.".to_owned());
        }
        let terms = self.spec.as_ref().and_then(required_nodes).into_iter();
        for (index, term) in terms
            .flat_map(|nodes| &nodes.node_selector_terms)
            .enumerate()
        {
            let path = format!("spec.nodeAffinity.required.nodeSelectorTerms[{index}]");
            let keys = term
                .match_expressions
                .iter()
                .flatten()
                .map(|rule| &rule.key);
            warnings.extend(node_labels::expression_warnings(&path, keys));
        }
        warnings
    }
}

fn required_nodes(spec: &PersistentVolumeSpec) -> Option<&NodeSelector> {
    spec.node_affinity.as_ref()?.required.as_ref()
}

fn spec_of(volume: &PersistentVolume) -> PersistentVolumeSpec {
    volume.spec.clone().unwrap_or_default()
}

/// Makes quantities canonical, and clears fields with a zero value, as Go's `omitempty` does.
fn normalise(spec: &mut PersistentVolumeSpec) {
    omit_empty(&mut spec.storage_class_name);
    omit_empty(&mut spec.persistent_volume_reclaim_policy);
    quantities::normalise(&mut spec.capacity);
    if let Some(claim) = &mut spec.claim_ref {
        for member in [
            &mut claim.api_version,
            &mut claim.field_path,
            &mut claim.kind,
            &mut claim.name,
            &mut claim.namespace,
            &mut claim.resource_version,
            &mut claim.uid,
        ] {
            omit_empty(member);
        }
    }
    if let Some(source) = &mut spec.nfs {
        omit_empty(&mut source.read_only);
    }
}

/// Returns the names of the sources that are set. A valid volume has exactly one.
pub fn sources(spec: &PersistentVolumeSpec) -> impl Iterator<Item = &'static str> {
    [
        ("hostPath", spec.host_path.is_some()),
        ("gcePersistentDisk", spec.gce_persistent_disk.is_some()),
        (
            "awsElasticBlockStore",
            spec.aws_elastic_block_store.is_some(),
        ),
        ("glusterfs", spec.glusterfs.is_some()),
        ("flocker", spec.flocker.is_some()),
        ("nfs", spec.nfs.is_some()),
        ("rbd", spec.rbd.is_some()),
        ("quobyte", spec.quobyte.is_some()),
        ("cephfs", spec.cephfs.is_some()),
        ("iscsi", spec.iscsi.is_some()),
        ("cinder", spec.cinder.is_some()),
        ("fc", spec.fc.is_some()),
        ("flexVolume", spec.flex_volume.is_some()),
        ("azureFile", spec.azure_file.is_some()),
        ("vsphereVolume", spec.vsphere_volume.is_some()),
        (
            "photonPersistentDisk",
            spec.photon_persistent_disk.is_some(),
        ),
        ("portworxVolume", spec.portworx_volume.is_some()),
        ("azureDisk", spec.azure_disk.is_some()),
        ("scaleIO", spec.scale_io.is_some()),
        ("local", spec.local.is_some()),
        ("storageos", spec.storageos.is_some()),
        ("csi", spec.csi.is_some()),
    ]
    .into_iter()
    .filter_map(|(name, is_set)| is_set.then_some(name))
}

/// Returns a copy of the spec that has only the volume source, which is immutable.
fn only_source(spec: &PersistentVolumeSpec) -> PersistentVolumeSpec {
    let mut source = PersistentVolumeSpec {
        access_modes: None,
        capacity: None,
        claim_ref: None,
        mount_options: None,
        node_affinity: None,
        persistent_volume_reclaim_policy: None,
        storage_class_name: None,
        volume_attributes_class_name: None,
        volume_mode: None,
        ..spec.clone()
    };
    // `controllerExpandSecretRef` may be added after creation, so it is left out of the comparison.
    if let Some(csi) = &mut source.csi {
        csi.controller_expand_secret_ref = None;
    }
    source
}

fn validate_spec(errors: &mut ErrorList, spec: &PersistentVolumeSpec, at: &FieldPath) {
    // The empty string is the detail of the error for missing access modes.
    claim::access_modes(
        errors,
        spec.access_modes.as_deref(),
        "",
        &at.child("accessModes"),
    );
    let capacity_at = at.child("capacity");
    let capacity = spec.capacity.clone().unwrap_or_default();
    if capacity.is_empty() {
        errors.required(&capacity_at, "");
    }
    if !capacity.contains_key("storage") || capacity.len() > 1 {
        errors.not_supported(&capacity_at, json!(capacity), &["storage"]);
    }
    for (resource, amount) in &capacity {
        claim::not_negative(errors, amount, &capacity_at.key(resource));
        claim::positive(errors, amount, &capacity_at.key(resource));
    }
    let policy = spec
        .persistent_volume_reclaim_policy
        .as_deref()
        .unwrap_or_default();
    let policy_at = at.child("persistentVolumeReclaimPolicy");
    if !policy.is_empty() && !POLICIES.contains(&policy) {
        errors.not_supported(&policy_at, policy, POLICIES);
    }
    if let Some(affinity) = &spec.node_affinity {
        let at = at.child("nodeAffinity");
        let at = at.child("required");
        match &affinity.required {
            Some(selector) => placement::validate_node_selector(errors, selector, &at),
            None => errors.required(&at, "must specify required node constraints"),
        }
    }
    validate_source(errors, spec, at);
    let is_root =
        |path: &str| FilePath::new(path).components().count() == 1 && path.starts_with('/');
    if spec
        .host_path
        .as_ref()
        .is_some_and(|source| is_root(&source.path))
        && policy == "Recycle"
    {
        errors.forbidden(
            &policy_at,
            "may not be 'recycle' for a hostPath mount of '/'",
        );
    }
    for (name, class) in [
        ("storageClassName", &spec.storage_class_name),
        (
            "volumeAttributesClassName",
            &spec.volume_attributes_class_name,
        ),
    ] {
        if let Some(class) = non_empty(class) {
            errors.report_problems(&at.child(name), class, names::dns_subdomain(class));
        }
    }
    if let Some(mode) = spec.volume_mode.as_deref()
        && !VOLUME_MODES.contains(&mode)
    {
        errors.not_supported(&at.child("volumeMode"), mode, VOLUME_MODES);
    }
}

pub(super) fn validate_source(errors: &mut ErrorList, spec: &PersistentVolumeSpec, at: &FieldPath) {
    let mut set_sources = sources(spec);
    if set_sources.next().is_none() {
        errors.required(at, "must specify a volume type");
    }
    for extra in set_sources {
        errors.forbidden(&at.child(extra), "may not specify more than 1 volume type");
    }
    if let Some(source) = &spec.host_path {
        pod_volume::host_path(errors, source, &at.child("hostPath"));
    }
    if let Some(source) = &spec.nfs {
        pod_volume::nfs(errors, source, &at.child("nfs"));
    }
    if let Some(source) = &spec.local {
        let path_at = at.child("local");
        let path_at = path_at.child("path");
        if source.path.is_empty() {
            errors.required(&path_at, "");
        } else {
            pod_volume::no_backsteps(errors, &source.path, &path_at);
        }
        if spec.node_affinity.is_none() {
            errors.required(
                &at.child("nodeAffinity"),
                "Local volume requires node affinity",
            );
        }
    }
    if let Some(source) = &spec.csi {
        let at = at.child("csi");
        if source.driver.is_empty() {
            errors.required(&at.child("driver"), "");
        } else {
            let name = source.driver.to_lowercase();
            errors.report_problems(
                &at.child("driver"),
                &source.driver,
                names::dns_subdomain(&name),
            );
        }
        if source.volume_handle.is_empty() {
            errors.required(&at.child("volumeHandle"), "");
        }
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::Value;

    const VOLUMES: Typed<PersistentVolume> = Typed::NEW;

    fn volume(more: Value) -> Box<dyn Object> {
        let mut spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1024Mi"}});
        for (member, value) in more.as_object().unwrap() {
            spec[member] = value.clone();
        }
        let mut object = VOLUMES
            .from_value(json!({"metadata": {"name": "v"}, "spec": spec}))
            .unwrap();
        VOLUMES.apply_defaults(&mut *object);
        object
    }

    #[test]
    fn new_volumes_are_validated() {
        for (spec, want) in [
            (json!({"hostPath": {"path": "/d"}}), "[]"),
            (
                json!({}),
                "spec: Required value: must specify a volume type",
            ),
            (
                json!({"hostPath": {"path": "/d"}, "nfs": {"server": "s", "path": "/"}}),
                "spec.nfs: Forbidden: may not specify more than 1 volume type",
            ),
            (
                json!({"nfs": {"server": "", "path": "a"}}),
                "[spec.nfs.server: Required value, spec.nfs.path: Invalid value: \"a\": must be an absolute path]",
            ),
            (
                json!({"local": {"path": "/d"}}),
                "spec.nodeAffinity: Required value: Local volume requires node affinity",
            ),
            (
                json!({"hostPath": {"path": "/"}, "persistentVolumeReclaimPolicy": "Recycle"}),
                "spec.persistentVolumeReclaimPolicy: Forbidden: may not be 'recycle' for a hostPath mount of '/'",
            ),
            (
                json!({"hostPath": {"path": "/d"}, "capacity": {"storage": "0"}}),
                "spec.capacity[storage]: Invalid value: \"0\": must be greater than zero",
            ),
            (
                json!({"hostPath": {"path": "/d"}, "persistentVolumeReclaimPolicy": "Burn"}),
                "spec.persistentVolumeReclaimPolicy: Unsupported value: \"Burn\": supported values: \"Delete\", \"Recycle\", \"Retain\"",
            ),
        ] {
            let message = VOLUMES.validate(&*volume(spec.clone())).message();
            assert!(message.contains(want), "{spec}: {message}");
        }
    }

    #[test]
    fn the_source_is_immutable() {
        let old = volume(json!({"hostPath": {"path": "/d"}}));
        for (spec, want) in [
            (
                json!({"hostPath": {"path": "/d"}, "claimRef": {"name": "c"}, "capacity": {"storage": "2Gi"}}),
                "[]",
            ),
            (
                json!({"hostPath": {"path": "/e"}}),
                "spec.persistentvolumesource is immutable after creation\n- spec.hostPath.path: \"/d\"\n+ spec.hostPath.path: \"/e\"",
            ),
            (
                json!({"hostPath": {"path": "/d"}, "volumeMode": "Block"}),
                "volumeMode: Invalid value: \"Block\": field is immutable",
            ),
        ] {
            let message = VOLUMES
                .validate_update(&*volume(spec.clone()), &*old)
                .message();
            assert!(message.contains(want), "{spec}: {message}");
        }
    }
}
