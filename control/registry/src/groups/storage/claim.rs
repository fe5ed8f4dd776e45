//! Defaults and validates PersistentVolumeClaims, and the claim templates of StatefulSets and
//! ephemeral volumes.
//!
//! Follows `pkg/registry/core/persistentvolumeclaim`, `ValidatePersistentVolumeClaim*` of
//! `pkg/apis/core/validation` and `pkg/api/persistentvolumeclaim`.

use caravel_api::storage::{OLD_CLASS, annotation};
use caravel_api::{FieldErrors, Quantity};
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus,
    TypedLocalObjectReference, TypedObjectReference,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityString;
use serde_json::json;

use crate::strategy::{Strategy, standard_methods};
use crate::validation::difference::difference;
use crate::validation::error_list::{
    ErrorList, FieldPath, default_if_empty, non_empty, omit_empty,
};
use crate::validation::labels;
use crate::validation::names;
use crate::validation::quantities;

pub const ACCESS_MODES: &[&str] = &[
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
];
pub const VOLUME_MODES: &[&str] = &["Block", "Filesystem"];

impl Strategy for PersistentVolumeClaim {
    const RETURN_DELETED_OBJECT: bool = true;

    fn normalise(&mut self) {
        normalise(self);
    }

    fn quantities(&self) -> Vec<&QuantityString> {
        self.spec.as_ref().map(quantities).unwrap_or_default()
    }

    fn apply_defaults(&mut self) {
        apply_defaults(self);
    }

    fn prepare_create(&mut self) {
        self.status = Some(PersistentVolumeClaimStatus {
            phase: Some("Pending".to_owned()),
            ..PersistentVolumeClaimStatus::default()
        });
        if let Some(spec) = &mut self.spec {
            drop_unknown_source(spec);
            sync_data_sources(spec);
        }
    }

    fn prepare_update(&mut self, old: &Self) {
        self.status.clone_from(&old.status);
        if let Some(spec) = &mut self.spec {
            let had_source = |old: &PersistentVolumeClaimSpec| {
                old.data_source.is_some() || old.data_source_ref.is_some()
            };
            // A stored source is immutable, so dropping it would make the update invalid.
            if !old.spec.as_ref().is_some_and(had_source) {
                drop_unknown_source(spec);
            }
            sync_data_sources(spec);
        }
    }

    standard_methods!(prepare_status);

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_spec(&mut errors, &spec_of(self), &FieldPath::Root.child("spec"));
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_spec(&mut errors, &spec_of(self), &FieldPath::Root.child("spec"));
        validate_change(&mut errors, self, old);
        errors.into_errors()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("status");
        let at = at.child("capacity");
        let status = self.status.clone().unwrap_or_default();
        for (resource, amount) in status.capacity.iter().flatten() {
            not_negative(&mut errors, amount, &at.key(resource));
        }
        errors.into_errors()
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let mut warnings = Vec::new();
        if annotation(&self.metadata, OLD_CLASS).is_some() {
            warnings.push(class_annotation_warning());
        }
        warnings.extend(fractional_size_warning(&spec_of(self), "spec"));
        warnings
    }
}

/// Returns the warning about the deprecated storage class annotation.
pub(super) fn class_annotation_warning() -> String {
    format!(
        "metadata.annotations[{OLD_CLASS}]: deprecated since v1.8; use \"storageClassName\" attribute instead"
    )
}

/// Warns if the requested storage is not a whole number of bytes.
pub fn fractional_size_warning(spec: &PersistentVolumeClaimSpec, at: &str) -> Option<String> {
    let size = requested(spec)?;
    (quantities::parsed(size).nanos() % 1_000_000_000 != 0).then(|| {
        format!(
            "{at}.resources.requests[storage]: fractional byte value {:?} is invalid, must be an integer",
            size.0
        )
    })
}

fn spec_of(claim: &PersistentVolumeClaim) -> PersistentVolumeClaimSpec {
    claim.spec.clone().unwrap_or_default()
}

pub fn requested(spec: &PersistentVolumeClaimSpec) -> Option<&QuantityString> {
    spec.resources.as_ref()?.requests.as_ref()?.get("storage")
}

pub fn quantities(spec: &PersistentVolumeClaimSpec) -> Vec<&QuantityString> {
    let resources = spec.resources.iter();
    resources
        .flat_map(|resources| [&resources.limits, &resources.requests])
        .flatten()
        .flat_map(|list| list.values())
        .collect()
}

/// Normalises a claim or a claim template: drops empty strings, and makes quantities canonical.
pub fn normalise(claim: &mut PersistentVolumeClaim) {
    if let Some(spec) = &mut claim.spec {
        normalise_spec(spec);
    }
    if let Some(status) = &mut claim.status {
        omit_empty(&mut status.phase);
        quantities::normalise(&mut status.capacity);
        quantities::normalise(&mut status.allocated_resources);
    }
}

pub fn normalise_spec(spec: &mut PersistentVolumeClaimSpec) {
    omit_empty(&mut spec.volume_name);
    let resources = spec.resources.get_or_insert_default();
    quantities::normalise(&mut resources.limits);
    quantities::normalise(&mut resources.requests);
}

/// Defaults a claim or a claim template. As upstream, a template also gets `status.phase`.
pub fn apply_defaults(claim: &mut PersistentVolumeClaim) {
    default_spec(claim.spec.get_or_insert_default());
    default_if_empty(&mut claim.status.get_or_insert_default().phase, "Pending");
}

pub fn default_spec(spec: &mut PersistentVolumeClaimSpec) {
    spec.resources.get_or_insert_default();
    default_if_empty(&mut spec.volume_mode, "Filesystem");
}

/// Drops a `dataSource` that cannot name a source, unless `dataSourceRef` is set. Kubernetes drops
/// every `dataSource` that is neither a claim nor a snapshot. Caravel keeps any that has an API
/// group and a kind, because a volume populator may support that kind.
fn drop_unknown_source(spec: &mut PersistentVolumeClaimSpec) {
    let Some(source) = &spec.data_source else {
        return;
    };
    let is_unknown = match non_empty(&source.api_group) {
        None => source.kind != "PersistentVolumeClaim",
        Some(_) => source.kind.is_empty(),
    };
    if is_unknown && spec.data_source_ref.is_none() {
        spec.data_source = None;
    }
}

/// Copies `dataSource` to `dataSourceRef`, or the reverse, if only one is set. A reference with a
/// namespace is not copied, because `dataSource` cannot express it.
fn sync_data_sources(spec: &mut PersistentVolumeClaimSpec) {
    if let Some(source) = &spec.data_source {
        spec.data_source_ref
            .get_or_insert_with(|| TypedObjectReference {
                api_group: source.api_group.clone(),
                kind: source.kind.clone(),
                name: source.name.clone(),
                namespace: None,
            });
    } else if let Some(reference) = &spec.data_source_ref
        && non_empty(&reference.namespace).is_none()
    {
        spec.data_source = Some(TypedLocalObjectReference {
            api_group: reference.api_group.clone(),
            kind: reference.kind.clone(),
            name: reference.name.clone(),
        });
    }
}

/// Validates the access modes of a claim or a volume. `missing` is the error message for an empty
/// list.
pub(super) fn access_modes(
    errors: &mut ErrorList,
    modes: Option<&[String]>,
    missing: &str,
    at: &FieldPath,
) {
    let modes = modes.unwrap_or_default();
    if modes.is_empty() {
        errors.required(at, missing);
    }
    for mode in modes {
        if !ACCESS_MODES.contains(&mode.as_str()) {
            errors.not_supported(at, mode.as_str(), ACCESS_MODES);
        }
    }
    let has_once_pod = modes.iter().any(|mode| mode == "ReadWriteOncePod");
    let has_other_mode = modes
        .iter()
        .any(|mode| mode != "ReadWriteOncePod" && ACCESS_MODES.contains(&mode.as_str()));
    if has_once_pod && has_other_mode {
        errors.forbidden(at, "may not use ReadWriteOncePod with other access modes");
    }
}

pub(crate) fn not_negative(errors: &mut ErrorList, amount: &QuantityString, at: &FieldPath) {
    if quantities::parsed(amount).is_negative() {
        errors.invalid(
            at,
            quantities::parsed(amount).value(),
            "must be a valid resource quantity",
        );
    }
}

pub(super) fn positive(errors: &mut ErrorList, amount: &QuantityString, at: &FieldPath) {
    if quantities::parsed(amount).nanos() <= 0 {
        errors.invalid(at, amount.0.as_str(), "must be greater than zero");
    }
}

/// Validates the spec of a claim or a claim template.
pub fn validate_spec(errors: &mut ErrorList, spec: &PersistentVolumeClaimSpec, at: &FieldPath) {
    access_modes(
        errors,
        spec.access_modes.as_deref(),
        "at least 1 access mode is required",
        &at.child("accessModes"),
    );
    if let Some(selector) = &spec.selector {
        labels::validate_selector(errors, selector, &at.child("selector"));
    }
    let resources_at = at.child("resources");
    match requested(spec) {
        None => errors.required(&resources_at.key("storage"), ""),
        Some(size) => positive(errors, size, &resources_at.key("storage")),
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
    validate_data_sources(errors, spec, at);
}

fn validate_data_sources(errors: &mut ErrorList, spec: &PersistentVolumeClaimSpec, at: &FieldPath) {
    let mut check = |at: &FieldPath, group: &Option<String>, kind: &str, name: &str| {
        for (member, value) in [("name", name), ("kind", kind)] {
            if value.is_empty() {
                errors.required(&at.child(member), "");
            }
        }
        match non_empty(group) {
            None if kind != "PersistentVolumeClaim" => errors.invalid(
                at,
                kind,
                "must be 'PersistentVolumeClaim' when referencing the default apiGroup",
            ),
            None => {}
            Some(group) => {
                errors.report_problems(&at.child("apiGroup"), group, names::dns_subdomain(group))
            }
        }
    };
    if let Some(source) = &spec.data_source {
        let at = at.child("dataSource");
        check(&at, &source.api_group, &source.kind, &source.name);
    }
    if let Some(source) = &spec.data_source_ref {
        let at = at.child("dataSourceRef");
        check(&at, &source.api_group, &source.kind, &source.name);
        if let Some(namespace) = non_empty(&source.namespace) {
            errors.report_problems(
                &at.child("namespace"),
                namespace,
                names::dns_label(namespace),
            );
        }
    }
    let (Some(source), Some(reference)) = (&spec.data_source, &spec.data_source_ref) else {
        return;
    };
    let detail = if non_empty(&reference.namespace).is_some() {
        "may not be specified when dataSourceRef.namespace is specified"
    } else if (&source.api_group, &source.kind, &source.name)
        != (&reference.api_group, &reference.kind, &reference.name)
    {
        "must match dataSourceRef"
    } else {
        return;
    };
    errors.invalid(at, "dataSource", detail);
}

/// A claim's spec is immutable, except that an unset volume name or class may be set, and a bound
/// claim may change its size and attributes class.
fn validate_change(
    errors: &mut ErrorList,
    new: &PersistentVolumeClaim,
    old: &PersistentVolumeClaim,
) {
    let (new_spec, mut old_spec) = (spec_of(new), spec_of(old));
    // `prepare_update` has done the same to the new spec, and that must not count as a change.
    sync_data_sources(&mut old_spec);
    // The deprecated class annotation is immutable, except that an update may remove it and put its
    // value into an unset `storageClassName`.
    let old_annotation = annotation(&old.metadata, OLD_CLASS);
    let new_annotation = annotation(&new.metadata, OLD_CLASS);
    let is_moved_to_field = new_annotation.is_none()
        && old_spec.storage_class_name.is_none()
        && new_spec.storage_class_name.as_deref() == old_annotation;
    let is_annotation_changed =
        new_annotation.unwrap_or_default() != old_annotation.unwrap_or_default();
    if is_annotation_changed && !is_moved_to_field {
        errors.invalid(
            &FieldPath::Root
                .child("metadata")
                .child("annotations")
                .key(OLD_CLASS),
            json!(new_annotation),
            "field is immutable",
        );
    }
    let reverted = revert_allowed_changes(&new_spec, &old_spec, old);
    if reverted != old_spec {
        let detail = format!(
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims\n{}",
            difference("spec", &json!(old_spec), &json!(reverted))
        );
        errors.forbidden(&FieldPath::Root.child("spec"), detail);
    }
    validate_shrinking(errors, &new_spec, old);
    errors.immutable(
        &FieldPath::Root.child("volumeMode"),
        &new_spec.volume_mode,
        &old_spec.volume_mode,
    );
}

/// Returns `new_spec` with each allowed change reverted, so that only forbidden changes remain.
fn revert_allowed_changes(
    new_spec: &PersistentVolumeClaimSpec,
    old_spec: &PersistentVolumeClaimSpec,
    old: &PersistentVolumeClaim,
) -> PersistentVolumeClaimSpec {
    let mut reverted = new_spec.clone();
    if non_empty(&old_spec.volume_name).is_none() {
        reverted.volume_name.clone_from(&old_spec.volume_name);
    }
    // An unset `storageClassName` may be set once, but only to the value of the deprecated
    // annotation if the claim has that annotation.
    let new_class = new_spec.storage_class_name.as_deref();
    let agrees_with_annotation =
        annotation(&old.metadata, OLD_CLASS).is_none_or(|class| new_class == Some(class));
    if old_spec.storage_class_name.is_none() && agrees_with_annotation {
        reverted.storage_class_name = None;
    }
    // A bound claim may change its size and its attributes class.
    let is_bound = old
        .status
        .as_ref()
        .is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    if is_bound {
        if let (Some(resources), Some(old_size)) = (&mut reverted.resources, requested(old_spec)) {
            let requests = resources.requests.get_or_insert_default();
            requests.insert("storage".to_owned(), old_size.clone());
        }
        reverted
            .volume_attributes_class_name
            .clone_from(&old_spec.volume_attributes_class_name);
    }
    reverted
}

/// The request may shrink only while it stays above the volume's current capacity.
fn validate_shrinking(
    errors: &mut ErrorList,
    new_spec: &PersistentVolumeClaimSpec,
    old: &PersistentVolumeClaim,
) {
    let size =
        |amount: Option<&QuantityString>| amount.map_or(Quantity::ZERO, quantities::parsed).nanos();
    let new_size = size(requested(new_spec));
    let old_size = size(old.spec.as_ref().and_then(requested));
    let capacity = old
        .status
        .as_ref()
        .and_then(|status| status.capacity.as_ref()?.get("storage"));
    if new_size < old_size && new_size <= size(capacity) {
        let at = FieldPath::Root.child("spec");
        let at = at.child("resources");
        let at = at.child("requests");
        errors.forbidden(
            &at.child("storage"),
            "field can not be less than status.capacity",
        );
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::Value;

    const CLAIMS: Typed<PersistentVolumeClaim> = Typed::NEW;

    fn claim(spec: Value, phase: &str) -> Box<dyn Object> {
        let status = json!({"phase": phase, "capacity": {"storage": "1Gi"}});
        let mut object = CLAIMS
            .from_value(json!({"metadata": {"name": "c", "namespace": "n"}, "spec": spec, "status": status}))
            .unwrap();
        CLAIMS.apply_defaults(&mut *object);
        object
    }

    fn spec_with(more: Value) -> Value {
        let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        for (member, value) in more.as_object().unwrap() {
            spec[member] = value.clone();
        }
        spec
    }

    #[test]
    fn new_claims() {
        for (spec, want) in [
            (spec_with(json!({})), "[]"),
            (
                json!({"resources": {"requests": {"storage": "1Gi"}}}),
                "spec.accessModes: Required value: at least 1 access mode is required",
            ),
            (
                spec_with(json!({"accessModes": ["Anyhow"]})),
                "spec.accessModes: Unsupported value: \"Anyhow\": supported values: \"ReadOnlyMany\", \"ReadWriteMany\", \"ReadWriteOnce\", \"ReadWriteOncePod\"",
            ),
            (
                spec_with(json!({"accessModes": ["ReadWriteOncePod", "ReadOnlyMany"]})),
                "spec.accessModes: Forbidden: may not use ReadWriteOncePod with other access modes",
            ),
            (
                json!({"accessModes": ["ReadWriteOnce"]}),
                "spec.resources[storage]: Required value",
            ),
            (
                spec_with(json!({"resources": {"requests": {"storage": "0"}}})),
                "spec.resources[storage]: Invalid value: \"0\": must be greater than zero",
            ),
            (
                spec_with(json!({"dataSource": {"kind": "Disk", "name": "d"}})),
                "spec.dataSource: Invalid value: \"Disk\": must be 'PersistentVolumeClaim'",
            ),
        ] {
            let message = CLAIMS.validate(&*claim(spec.clone(), "Pending")).message();
            assert!(message.contains(want), "{spec}: {message}");
        }
    }

    #[test]
    fn changed_claims() {
        let larger = json!({"resources": {"requests": {"storage": "2Gi"}}});
        for (phase, before, after, want) in [
            ("Pending", json!({}), json!({"volumeName": "v"}), "[]"),
            ("Pending", json!({}), json!({"storageClassName": "s"}), "[]"),
            (
                "Pending",
                json!({"storageClassName": "r"}),
                json!({"storageClassName": "s"}),
                "spec: Forbidden: spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims\n- spec.storageClassName: \"r\"\n+ spec.storageClassName: \"s\"",
            ),
            (
                "Bound",
                json!({"volumeName": "v"}),
                json!({"volumeName": "w"}),
                "spec is immutable",
            ),
            ("Bound", json!({}), larger.clone(), "[]"),
            ("Pending", json!({}), larger.clone(), "spec is immutable"),
            (
                "Bound",
                larger,
                json!({}),
                "spec.resources.requests.storage: Forbidden: field can not be less than status.capacity",
            ),
        ] {
            let old = claim(spec_with(before.clone()), phase);
            let new = claim(spec_with(after.clone()), phase);
            let message = CLAIMS.validate_update(&*new, &*old).message();
            assert!(message.contains(want), "{before} -> {after}: {message}");
        }
    }
}
