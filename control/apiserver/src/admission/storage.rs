//! The admission plugins for storage: the default StorageClass, the in-use protection finalizers,
//! the rules for expanding a claim, and a volume's phase transition time. Upstream:
//! plugin/pkg/admission/storage.
//!
//! Each plugin receives the write, the new object and the old object. `write.is(group, resource)`
//! tests whether the write is to that resource itself, and not to a subresource.

use super::{Admission, Operation};
use caravel_api::storage::{
    CLAIM_PROTECTION, VOLUME_PROTECTION, claim_class, default_class, has_class,
};
use caravel_api::{ApiError, ObjectName, Quantity, time};
use caravel_registry::Object;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;

/// Assigns the default StorageClass to a new PersistentVolumeClaim that names none.
pub(super) fn class(
    write: &mut Admission<'_>,
    object: &mut Option<&mut dyn Object>,
    _: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if write.operation != Operation::Create || !write.is("", "persistentvolumeclaims") {
        return Ok(());
    }
    let claim = object
        .as_deref_mut()
        .and_then(|object| object.typed_mut::<PersistentVolumeClaim>());
    let Some(claim) = claim.filter(|claim| !has_class(claim)) else {
        return Ok(());
    };
    let classes = write.all_decodable::<StorageClass>();
    if let Some(class) = default_class(classes.iter().map(|class| &**class)) {
        let spec = claim.spec.get_or_insert_default();
        spec.storage_class_name.clone_from(&class.metadata.name);
    }
    Ok(())
}

/// Adds the protection finalizer to a new claim or volume, so that the object is not removed while
/// it is in use.
pub(super) fn protection(
    write: &mut Admission<'_>,
    object: &mut Option<&mut dyn Object>,
    _: Option<&dyn Object>,
) -> Result<(), ApiError> {
    let finalizer = if write.is("", "persistentvolumeclaims") {
        CLAIM_PROTECTION
    } else if write.is("", "persistentvolumes") {
        VOLUME_PROTECTION
    } else {
        return Ok(());
    };
    if write.operation == Operation::Create
        && let Some(object) = object.as_deref_mut()
    {
        let finalizers = object.meta_mut().finalizers.get_or_insert_default();
        if !finalizers.iter().any(|name| name == finalizer) {
            finalizers.push(finalizer.to_owned());
        }
    }
    Ok(())
}

/// Allows a claim to grow only if it is bound and its class has `allowVolumeExpansion`.
pub(super) fn resize(
    write: &mut Admission<'_>,
    object: &mut Option<&mut dyn Object>,
    old: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if write.operation != Operation::Update || !write.is("", "persistentvolumeclaims") {
        return Ok(());
    }
    let new = object
        .as_deref()
        .and_then(|object| object.typed::<PersistentVolumeClaim>());
    let old = old.and_then(|old| old.typed::<PersistentVolumeClaim>());
    let (Some(new), Some(old)) = (new, old) else {
        return Ok(());
    };
    if size(new) <= size(old) {
        return Ok(());
    }
    let phase = old
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    if phase != Some("Bound") {
        return Err(write.forbidden("Only bound persistent volume claims can be expanded"));
    }
    let class = write
        .snapshot
        .get::<StorageClass>(&ObjectName::cluster(claim_class(old)))
        .map_err(ApiError::internal)?;
    let allowed = class.is_some_and(|class| class.allow_volume_expansion == Some(true));
    if allowed && claim_class(new) == claim_class(old) {
        return Ok(());
    }
    Err(write.forbidden("only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize"))
}

fn size(claim: &PersistentVolumeClaim) -> i128 {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    resources
        .and_then(|resources| resources.requests.as_ref()?.get("storage"))
        .and_then(|size| Quantity::parse(&size.0).ok())
        .map_or(0, |size| size.nanos())
}

/// Sets a PersistentVolume's `status.lastPhaseTransitionTime` when its phase changes, unless the
/// client supplies a new time.
pub(super) fn set_last_phase_transition_time(
    write: &mut Admission<'_>,
    object: &mut Option<&mut dyn Object>,
    old: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if write.target.resource_type.plural != "persistentvolumes"
        || write.operation == Operation::Delete
    {
        return Ok(());
    }
    let volume = object
        .as_deref_mut()
        .and_then(|object| object.typed_mut::<PersistentVolume>());
    let Some(volume) = volume else {
        return Ok(());
    };
    let before = old
        .and_then(|old| old.typed::<PersistentVolume>())
        .and_then(|old| old.status.clone())
        .unwrap_or_default();
    let status = volume.status.get_or_insert_default();
    let transition = &mut status.last_phase_transition_time;
    if transition.is_none() || *transition == before.last_phase_transition_time {
        *transition = match status.phase == before.phase {
            true => before.last_phase_transition_time,
            false => Some(time::time(time::now())),
        };
    }
    Ok(())
}
