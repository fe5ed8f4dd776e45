//! Finds the *tolerated* errors in volumes, claims, StorageClasses and CSIDrivers. These are errors
//! that Kubernetes rejects, and about which Caravel only warns.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};

use super::{SPEC, STATUS, for_each_item, forbid_empty};
use crate::groups::storage::claim::not_negative;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::{names, quantities};

const ATTRIBUTES_CLASS: FieldPath = FieldPath::Member(&SPEC, "volumeAttributesClassName");
const RESIZE_STATES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

/// Follows `ValidatePersistentVolumeUpdate`.
pub(super) fn volume(
    errors: &mut ErrorList,
    new: &PersistentVolume,
    old: Option<&PersistentVolume>,
) {
    let Some(spec) = &new.spec else { return };
    let old = old.and_then(|old| old.spec.as_ref());
    let class = &spec.volume_attributes_class_name;
    forbid_empty(errors, &ATTRIBUTES_CLASS, class);
    if class.is_none() && old.is_some_and(|old| old.volume_attributes_class_name.is_some()) {
        errors.forbidden(&ATTRIBUTES_CLASS, "may not be removed");
    }
    let at = SPEC.child("csi");
    let Some(csi) = &spec.csi else {
        if class.is_some() {
            errors.required(&at, "when volumeAttributesClassName is set");
        }
        return;
    };
    for (field, secret) in [
        (
            "controllerExpandSecretRef",
            &csi.controller_expand_secret_ref,
        ),
        (
            "controllerPublishSecretRef",
            &csi.controller_publish_secret_ref,
        ),
        ("nodeExpandSecretRef", &csi.node_expand_secret_ref),
        ("nodePublishSecretRef", &csi.node_publish_secret_ref),
    ] {
        let Some(secret) = secret else { continue };
        let at = at.child(field);
        let [name, namespace] =
            [&secret.name, &secret.namespace].map(|field| non_empty(field).unwrap_or_default());
        errors.required_name(&at.child("name"), name, names::dns_subdomain);
        errors.required_name(&at.child("namespace"), namespace, names::dns_label);
    }
    if let Some(secret) =
        old.and_then(|old| old.csi.as_ref()?.controller_expand_secret_ref.as_ref())
        && csi.controller_expand_secret_ref.as_ref() != Some(secret)
    {
        let at = at.child("controllerExpandSecretRef");
        errors.forbidden(&at, "may not be changed once it is set");
    }
}

/// Follows `ValidatePersistentVolumeClaimUpdate`.
pub(super) fn claim(
    errors: &mut ErrorList,
    new: &PersistentVolumeClaim,
    old: Option<&PersistentVolumeClaim>,
) {
    let Some(spec) = &new.spec else { return };
    forbid_empty(errors, &SPEC.child("volumeMode"), &spec.volume_mode);
    let Some(old) = old else { return };
    let (Some(old_spec), Some(old_status)) = (&old.spec, &old.status) else {
        return;
    };
    let class = &spec.volume_attributes_class_name;
    if *class != old_spec.volume_attributes_class_name
        && non_empty(class).is_none()
        && old_status.current_volume_attributes_class_name.is_some()
    {
        errors.forbidden(
            &ATTRIBUTES_CLASS,
            "may not be removed once a class has been applied",
        );
    }
}

pub(super) fn claim_status(
    errors: &mut ErrorList,
    new: &PersistentVolumeClaim,
    _: Option<&PersistentVolumeClaim>,
) {
    let Some(status) = &new.status else { return };
    let at = STATUS.child("allocatedResourceStatuses");
    for (name, state) in status.allocated_resource_statuses.iter().flatten() {
        claim_resource(errors, name, &at);
        errors.one_of(&at.key(name), Some(state), RESIZE_STATES);
    }
    let at = STATUS.child("allocatedResources");
    for (name, amount) in status.allocated_resources.iter().flatten() {
        claim_resource(errors, name, &at);
        not_negative(errors, amount, &at.key(name));
    }
}

/// Checks a resource name in a claim's status. Of Kubernetes' own resources, only `storage` is
/// valid.
fn claim_resource(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    errors.report_problems(at, name, names::qualified_name(name));
    if quantities::is_native(name) && name != "storage" {
        errors.not_supported(at, name, &["storage"]);
    }
}

pub(super) fn class(errors: &mut ErrorList, new: &StorageClass, old: Option<&StorageClass>) {
    forbid_empty(
        errors,
        &FieldPath::Root.child("volumeBindingMode"),
        &new.volume_binding_mode,
    );
    let mut seen = BTreeSet::new();
    for_each_item(
        &FieldPath::Root.child("allowedTopologies"),
        &new.allowed_topologies,
        |term, at| {
            let rules = term.match_label_expressions.iter().flatten();
            let rules = BTreeSet::from_iter(
                rules.map(|rule| (&rule.key, BTreeSet::from_iter(&rule.values))),
            );
            let is_empty = rules.is_empty();
            let is_repeated = !seen.insert(rules);
            if is_empty || is_repeated {
                errors.forbidden(at, "the term is empty, or repeats another");
            }
        },
    );
    let is_empty = |class: &StorageClass| class.reclaim_policy.as_deref() == Some("");
    if old.is_some_and(|old| is_empty(old) != is_empty(new)) {
        errors.forbidden(
            &FieldPath::Root.child("reclaimPolicy"),
            "a change to or from the empty string is ignored",
        );
    }
}

pub(super) fn driver(errors: &mut ErrorList, new: &CSIDriver, _: Option<&CSIDriver>) {
    forbid_empty(
        errors,
        &SPEC.child("fsGroupPolicy"),
        &new.spec.fs_group_policy,
    );
}
