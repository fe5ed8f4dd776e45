//! Validates a pod's volumes.
//!
//! The fields of provider-specific sources, such as `azureDisk`, are not validated. Follows
//! `ValidateVolumes` of `pkg/apis/core/validation`.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{
    DownwardAPIVolumeFile, HostPathVolumeSource, KeyToPath, NFSVolumeSource,
    PersistentVolumeClaimTemplate, ProjectedVolumeSource, Volume, VolumeProjection,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::env;
use crate::groups::storage::claim;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;
use crate::validation::quantities;

const HOST_PATH_TYPES: &[&str] = &[
    "",
    "BlockDevice",
    "CharDevice",
    "Directory",
    "DirectoryOrCreate",
    "File",
    "FileOrCreate",
    "Socket",
];
const INVALID_MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";

/// Returns the names of the sources that are set. A valid volume has exactly one.
pub fn sources(volume: &Volume) -> impl Iterator<Item = &'static str> {
    [
        ("emptyDir", volume.empty_dir.is_some()),
        ("hostPath", volume.host_path.is_some()),
        ("gitRepo", volume.git_repo.is_some()),
        ("gcePersistentDisk", volume.gce_persistent_disk.is_some()),
        (
            "awsElasticBlockStore",
            volume.aws_elastic_block_store.is_some(),
        ),
        ("secret", volume.secret.is_some()),
        ("nfs", volume.nfs.is_some()),
        ("iscsi", volume.iscsi.is_some()),
        ("glusterfs", volume.glusterfs.is_some()),
        ("flocker", volume.flocker.is_some()),
        (
            "persistentVolumeClaim",
            volume.persistent_volume_claim.is_some(),
        ),
        ("rbd", volume.rbd.is_some()),
        ("cinder", volume.cinder.is_some()),
        ("cephfs", volume.cephfs.is_some()),
        ("quobyte", volume.quobyte.is_some()),
        ("downwardAPI", volume.downward_api.is_some()),
        ("fc", volume.fc.is_some()),
        ("flexVolume", volume.flex_volume.is_some()),
        ("configMap", volume.config_map.is_some()),
        ("azureFile", volume.azure_file.is_some()),
        ("vsphereVolume", volume.vsphere_volume.is_some()),
        (
            "photonPersistentDisk",
            volume.photon_persistent_disk.is_some(),
        ),
        ("portworxVolume", volume.portworx_volume.is_some()),
        ("azureDisk", volume.azure_disk.is_some()),
        ("storageos", volume.storageos.is_some()),
        ("projected", volume.projected.is_some()),
        ("scaleIO", volume.scale_io.is_some()),
        ("csi", volume.csi.is_some()),
        ("ephemeral", volume.ephemeral.is_some()),
        ("image", volume.image.is_some()),
    ]
    .into_iter()
    .filter_map(|(name, is_set)| is_set.then_some(name))
}

/// Validates all volumes, and returns the valid ones by name, for checking mounts.
pub fn validate<'a>(
    errors: &mut ErrorList,
    volumes: &'a [Volume],
    at: &FieldPath,
) -> BTreeMap<&'a str, &'a Volume> {
    let mut valid = BTreeMap::new();
    for (index, volume) in volumes.iter().enumerate() {
        let at = at.index(index);
        let before = errors.len();
        validate_source(errors, volume, &at);
        let name_at = at.child("name");
        if volume.name.is_empty() {
            errors.required(&name_at, "");
        } else {
            errors.report_problems(&name_at, &volume.name, names::dns_label(&volume.name));
        }
        if valid.contains_key(volume.name.as_str()) {
            errors.duplicate(&name_at, volume.name.as_str());
        }
        if errors.len() == before {
            valid.insert(volume.name.as_str(), volume);
        }
    }
    valid
}

fn validate_source(errors: &mut ErrorList, volume: &Volume, at: &FieldPath) {
    let mut set_sources = sources(volume);
    if set_sources.next().is_none() {
        errors.required(at, "must specify a volume type");
    }
    for extra in set_sources {
        errors.forbidden(&at.child(extra), "may not specify more than 1 volume type");
    }
    if let Some(limit) = volume
        .empty_dir
        .as_ref()
        .and_then(|source| source.size_limit.as_ref())
        && quantities::parsed(limit).is_negative()
    {
        errors.forbidden(
            &at.child("emptyDir").child("sizeLimit"),
            "SizeLimit field must be a valid resource quantity",
        );
    }
    if let Some(source) = &volume.host_path {
        host_path(errors, source, &at.child("hostPath"));
    }
    if let Some(source) = &volume.secret {
        let at = at.child("secret");
        if non_empty(&source.secret_name).is_none() {
            errors.required(&at.child("secretName"), "");
        }
        mode(errors, source.default_mode, &at.child("defaultMode"));
        items(errors, source.items.as_deref(), &at.child("items"));
    }
    if let Some(source) = &volume.config_map {
        let at = at.child("configMap");
        if source.name.is_empty() {
            errors.required(&at.child("name"), "");
        }
        mode(errors, source.default_mode, &at.child("defaultMode"));
        items(errors, source.items.as_deref(), &at.child("items"));
    }
    if let Some(source) = &volume.downward_api {
        let at = at.child("downwardAPI");
        mode(errors, source.default_mode, &at.child("defaultMode"));
        for file in source.items.iter().flatten() {
            downward_file(errors, file, &at);
        }
    }
    if let Some(source) = &volume.projected {
        let at = at.child("projected");
        mode(errors, source.default_mode, &at.child("defaultMode"));
        projected(errors, source, &at);
    }
    if let Some(source) = &volume.persistent_volume_claim
        && source.claim_name.is_empty()
    {
        errors.required(&at.child("persistentVolumeClaim").child("claimName"), "");
    }
    if let Some(source) = &volume.nfs {
        nfs(errors, source, &at.child("nfs"));
    }
    if let Some(source) = &volume.csi {
        let at = at.child("csi");
        if source.driver.is_empty() {
            errors.required(&at.child("driver"), "");
        } else {
            errors.report_problems(
                &at.child("driver"),
                &source.driver,
                names::dns_subdomain(&source.driver.to_lowercase()),
            );
        }
    }
    if let Some(source) = &volume.ephemeral {
        let at = at.child("ephemeral");
        let at = at.child("volumeClaimTemplate");
        match &source.volume_claim_template {
            Some(template) => claim_template(errors, template, &at),
            None => errors.required(&at, ""),
        }
    }
    if let Some(source) = &volume.image {
        let at = at.child("image");
        errors.one_of(
            &at.child("pullPolicy"),
            source.pull_policy.as_deref(),
            super::container::PULL_POLICIES,
        );
    }
}

/// Validates the claim template of an ephemeral volume. Its metadata may have only labels and
/// annotations.
fn claim_template(
    errors: &mut ErrorList,
    template: &PersistentVolumeClaimTemplate,
    at: &FieldPath,
) {
    let meta_at = at.child("metadata");
    let meta = template.metadata.clone().unwrap_or_default();
    if let Some(set) = &meta.annotations {
        crate::meta::annotations(errors, set, &meta_at.child("annotations"));
    }
    if let Some(set) = &meta.labels {
        crate::validation::labels::validate(errors, set, &meta_at.child("labels"));
    }
    let rest = ObjectMeta {
        annotations: None,
        labels: None,
        ..meta
    };
    for (field, _) in json!(rest).as_object().into_iter().flatten() {
        errors.forbidden(
            &meta_at.child(field),
            "cannot be set for an ephemeral volume",
        );
    }
    claim::validate_spec(errors, &template.spec, &at.child("spec"));
}

pub fn host_path(errors: &mut ErrorList, source: &HostPathVolumeSource, at: &FieldPath) {
    if source.path.is_empty() {
        return errors.required(&at.child("path"), "");
    }
    no_backsteps(errors, &source.path, &at.child("path"));
    if let Some(kind) = source
        .type_
        .as_deref()
        .filter(|kind| !HOST_PATH_TYPES.contains(kind))
    {
        errors.not_supported(&at.child("type"), kind, HOST_PATH_TYPES);
    }
}

pub fn nfs(errors: &mut ErrorList, source: &NFSVolumeSource, at: &FieldPath) {
    for (name, value) in [("server", &source.server), ("path", &source.path)] {
        if value.is_empty() {
            errors.required(&at.child(name), "");
        }
    }
    if !source.path.is_empty() && !source.path.starts_with('/') {
        errors.invalid(
            &at.child("path"),
            source.path.as_str(),
            "must be an absolute path",
        );
    }
}

fn mode(errors: &mut ErrorList, mode: Option<i32>, at: &FieldPath) {
    if let Some(mode) = mode.filter(|mode| !(0..=0o777).contains(mode)) {
        errors.invalid(at, mode, INVALID_MODE);
    }
}

fn items(errors: &mut ErrorList, items: Option<&[KeyToPath]>, at: &FieldPath) {
    for (index, item) in items.unwrap_or_default().iter().enumerate() {
        key_to_path(errors, item, &at.index(index));
    }
}

fn key_to_path(errors: &mut ErrorList, item: &KeyToPath, at: &FieldPath) {
    if item.key.is_empty() {
        errors.required(&at.child("key"), "");
    }
    if item.path.is_empty() {
        errors.required(&at.child("path"), "");
    }
    unreserved_relative_path(errors, &item.path, &at.child("path"));
    mode(errors, item.mode, &at.child("mode"));
}

fn downward_file(errors: &mut ErrorList, file: &DownwardAPIVolumeFile, at: &FieldPath) {
    if file.path.is_empty() {
        errors.required(&at.child("path"), "");
    }
    unreserved_relative_path(errors, &file.path, &at.child("path"));
    match (&file.field_ref, &file.resource_field_ref) {
        (Some(field), other) => {
            env::field_ref(errors, field, env::VOLUME_FIELDS, &at.child("fieldRef"));
            if other.is_some() {
                errors.invalid(
                    at,
                    "resource",
                    "fieldRef and resourceFieldRef can not be specified simultaneously",
                );
            }
        }
        (None, Some(resource)) => {
            let in_volume = true;
            env::resource_ref(errors, resource, in_volume, &at.child("resourceFieldRef"))
        }
        (None, None) => errors.required(at, "one of fieldRef and resourceFieldRef is required"),
    }
    mode(errors, file.mode, &at.child("mode"));
}

fn projected(errors: &mut ErrorList, volume: &ProjectedVolumeSource, at: &FieldPath) {
    let mut paths = BTreeSet::new();
    for (index, source) in volume.sources.iter().flatten().enumerate() {
        let list = at.child("sources");
        projection(errors, source, &mut paths, at, &list.index(index));
    }
}

/// Validates one source of a projected volume. `paths` collects the file paths of all the volume's
/// sources, to find duplicates. `volume_at` is the field path of the projected volume, and `at` is
/// the field path of this source.
fn projection<'a>(
    errors: &mut ErrorList,
    source: &'a VolumeProjection,
    paths: &mut BTreeSet<&'a str>,
    volume_at: &FieldPath,
    at: &FieldPath,
) {
    let mut add_path = |errors: &mut ErrorList, path: &'a str, reported_value: &str| {
        if !path.is_empty() && !paths.insert(path) {
            errors.invalid(volume_at, reported_value, "conflicting duplicate paths");
        }
    };
    let mut count = 0;
    let named = [
        (
            "secret",
            source.secret.as_ref().map(|from| (&from.name, &from.items)),
        ),
        (
            "configMap",
            source
                .config_map
                .as_ref()
                .map(|from| (&from.name, &from.items)),
        ),
    ];
    for (field, from) in named {
        let Some((object_name, list)) = from else {
            continue;
        };
        count += 1;
        let at = at.child(field);
        if object_name.is_empty() {
            errors.required(&at.child("name"), "");
        }
        for (index, item) in list.iter().flatten().enumerate() {
            key_to_path(errors, item, &at.child("items").index(index));
            add_path(errors, &item.path, object_name);
        }
    }
    if let Some(files) = &source.downward_api {
        count += 1;
        for file in files.items.iter().flatten() {
            downward_file(errors, file, &at.child("downwardAPI"));
            add_path(errors, &file.path, &file.path);
        }
    }
    if let Some(token) = &source.service_account_token {
        count += 1;
        let seconds = token.expiration_seconds.unwrap_or(0);
        let at = at.child("serviceAccountToken");
        let seconds_at = at.child("expirationSeconds");
        if seconds < 600 {
            errors.invalid(
                &seconds_at,
                seconds,
                "may not specify a duration less than 10 minutes",
            );
        } else if seconds > 1 << 32 {
            errors.invalid(
                &seconds_at,
                seconds,
                "may not specify a duration larger than 2^32 seconds",
            );
        }
        if token.path.is_empty() {
            errors.required(&volume_at.child("path"), "");
        } else {
            unreserved_relative_path(errors, &token.path, &volume_at.child("path"));
        }
    }
    if let Some(bundle) = &source.cluster_trust_bundle {
        count += 1;
        let at = at.child("clusterTrustBundle");
        match (&bundle.name, &bundle.signer_name) {
            (Some(_), Some(_)) => errors.invalid(
                &at,
                json!(bundle),
                "only one of name and signerName may be used",
            ),
            (None, None) => errors.required(&at, "either name or signerName must be specified"),
            _ => {}
        }
        if bundle.path.is_empty() {
            errors.required(&at.child("path"), "");
        }
        unreserved_relative_path(errors, &bundle.path, &at.child("path"));
        add_path(errors, &bundle.path, &bundle.path);
    }
    if count > 1 {
        errors.forbidden(at, "may not specify more than 1 volume type per source");
    }
}

/// Requires a relative path without `..` components.
pub fn relative_path_without_parent(errors: &mut ErrorList, path: &str, at: &FieldPath) {
    if path.starts_with('/') {
        errors.invalid(at, path, "must be a relative path");
    }
    no_backsteps(errors, path, at);
}

/// Like [`relative_path_without_parent`], but also rejects a path that starts with `..`. The node
/// reserves such names for the atomic updates of a volume.
fn unreserved_relative_path(errors: &mut ErrorList, path: &str, at: &FieldPath) {
    relative_path_without_parent(errors, path, at);
    if path.starts_with("..") && !path.starts_with("../") {
        errors.invalid(at, path, "must not start with '..'");
    }
}

pub fn no_backsteps(errors: &mut ErrorList, path: &str, at: &FieldPath) {
    if path.split('/').any(|part| part == "..") {
        errors.invalid(at, path, "must not contain '..'");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn volumes_are_validated() {
        // Each case has the volumes, and a part of the expected message. `[]` means no error.
        for (given, want) in [
            (json!([{"name": "v", "emptyDir": {}}]), "[]"),
            (
                json!([{"name": "v"}]),
                "v[0]: Required value: must specify a volume type",
            ),
            (
                json!([{"name": "V", "emptyDir": {}}]),
                "v[0].name: Invalid value: \"V\": a lowercase RFC 1123 label",
            ),
            (
                json!([{"name": "v", "emptyDir": {}}, {"name": "v", "emptyDir": {}}]),
                "v[1].name: Duplicate value: \"v\"",
            ),
            (
                json!([{"name": "v", "emptyDir": {}, "hostPath": {"path": "/"}}]),
                "v[0].hostPath: Forbidden: may not specify more than 1 volume type",
            ),
            (
                json!([{"name": "v", "hostPath": {"path": "/a/../b"}}]),
                "v[0].hostPath.path: Invalid value: \"/a/../b\": must not contain '..'",
            ),
            (
                json!([{"name": "v", "hostPath": {"path": "/a", "type": "Disc"}}]),
                "v[0].hostPath.type: Unsupported value: \"Disc\": supported values: \"\", \"BlockDevice\"",
            ),
            (
                json!([{"name": "v", "secret": {}}]),
                "v[0].secret.secretName: Required value",
            ),
            (
                json!([{"name": "v", "configMap": {"name": "c", "defaultMode": 512}}]),
                "v[0].configMap.defaultMode: Invalid value: 512: must be a number between 0 and 0777",
            ),
            (
                json!([{"name": "v", "configMap": {"name": "c", "items": [{"key": "k", "path": "/x"}]}}]),
                "v[0].configMap.items[0].path: Invalid value: \"/x\": must be a relative path",
            ),
            (
                json!([{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t", "expirationSeconds": 5}}]}}]),
                "v[0].projected.sources[0].serviceAccountToken.expirationSeconds: Invalid value: 5: may not specify",
            ),
            (
                json!([{"name": "v", "downwardAPI": {"items": [{"path": "p", "fieldRef": {"apiVersion": "v1", "fieldPath": "spec.nodeName"}}]}}]),
                "v[0].downwardAPI.fieldRef.fieldPath: Unsupported value: \"spec.nodeName\"",
            ),
        ] {
            let volumes: Vec<Volume> = serde_json::from_value(given.clone()).unwrap();
            let mut errors = ErrorList::new();
            validate(&mut errors, &volumes, &FieldPath::Root.child("v"));
            let message = errors.into_errors().message();
            assert!(message.contains(want), "{given}: {message}");
        }
    }
}
