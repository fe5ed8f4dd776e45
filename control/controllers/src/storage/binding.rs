//! Computes the changes that bind a PersistentVolume and a claim to each other, without any I/O.
//!
//! Callers write the volume first, with its `resourceVersion` as a precondition. If two claims
//! compete for a volume, one of them then gets a conflict. Follows `GetBindVolumeToClaim`,
//! `bindClaimToVolume` and `updateClaimStatus` of upstream's binder.

use caravel_api::ObjectMetaExt;
use caravel_api::storage::{BIND_COMPLETED, BOUND_BY_CONTROLLER, annotation};
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::engine::writes::action::reference;
use crate::storage::matching;

pub fn annotate(meta: &mut ObjectMeta, name: &str, value: &str) {
    meta.annotations
        .get_or_insert_default()
        .insert(name.to_owned(), value.to_owned());
}

pub fn unannotate(meta: &mut ObjectMeta, name: &str) {
    if let Some(annotations) = &mut meta.annotations {
        annotations.remove(name);
    }
}

/// Whether the claim names a volume and has the annotation `bind-completed`.
pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    volume_of(claim).is_some() && annotation(&claim.metadata, BIND_COMPLETED).is_some()
}

/// The volume that a claim names.
pub fn volume_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim
        .spec
        .as_ref()?
        .volume_name
        .as_deref()
        .filter(|name| !name.is_empty())
}

fn refers_to(reference: &ObjectReference, claim: &PersistentVolumeClaim) -> bool {
    (&reference.namespace, &reference.name, &reference.uid)
        == (
            &claim.metadata.namespace,
            &claim.metadata.name,
            &claim.metadata.uid,
        )
}

/// The volume with its `claimRef` set to this claim, or `None` if nothing changes.
pub fn volume_to_claim(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<PersistentVolume> {
    let claim_ref = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.claim_ref.as_ref());
    if claim_ref.is_some_and(|claim_ref| refers_to(claim_ref, claim)) {
        return None;
    }
    let mut bound = volume.clone();
    // Unless the `claimRef` already named this claim, record that the controller chose the claim.
    if !matching::is_reserved(volume, claim) {
        annotate(&mut bound.metadata, BOUND_BY_CONTROLLER, "yes");
    }
    bound.spec.get_or_insert_default().claim_ref = Some(reference(claim));
    Some(bound)
}

/// The claim with its `volumeName` and binding annotations set, or `None` if nothing changes.
pub fn claim_to_volume(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<PersistentVolumeClaim> {
    let mut bound = claim.clone();
    let name = volume.metadata.name();
    if volume_of(claim) != Some(name) {
        bound.spec.get_or_insert_default().volume_name = Some(name.to_owned());
        annotate(&mut bound.metadata, BOUND_BY_CONTROLLER, "yes");
    }
    annotate(&mut bound.metadata, BIND_COMPLETED, "yes");
    (bound != *claim).then_some(bound)
}

/// The volume unbound from its claim. A `claimRef` that a user set loses only its UID, so the
/// volume stays reserved for a claim of that name.
pub fn unbound(volume: &PersistentVolume) -> PersistentVolume {
    let mut free = volume.clone();
    let spec = free.spec.get_or_insert_default();
    if annotation(&volume.metadata, BOUND_BY_CONTROLLER).is_some() {
        spec.claim_ref = None;
        unannotate(&mut free.metadata, BOUND_BY_CONTROLLER);
    } else if let Some(claim) = &mut spec.claim_ref {
        claim.uid = None;
    }
    free
}

/// The claim with this phase and with its volume's properties in its status, or `None` if nothing
/// changes.
pub fn claim_with_phase(
    claim: &PersistentVolumeClaim,
    phase: &str,
    volume: Option<&PersistentVolume>,
) -> Option<PersistentVolumeClaim> {
    let mut updated = claim.clone();
    let status = updated.status.get_or_insert_default();
    let phase_changes = status.phase.as_deref() != Some(phase);
    status.phase = Some(phase.to_owned());
    match volume.and_then(|volume| volume.spec.as_ref()) {
        Some(spec) => {
            status.access_modes.clone_from(&spec.access_modes);
            // Capacity is copied only when the phase changes. A later difference may be intended,
            // as when a volume is expanded before its file system.
            if phase_changes {
                status.capacity.clone_from(&spec.capacity);
                status
                    .current_volume_attributes_class_name
                    .clone_from(&spec.volume_attributes_class_name);
            }
        }
        None => {
            status.access_modes = None;
            status.capacity = None;
            status.current_volume_attributes_class_name = None;
        }
    }
    (updated != *claim).then_some(updated)
}

/// The volume with this phase and message, or `None` if it is already in that phase.
pub fn volume_with_phase(
    volume: &PersistentVolume,
    phase: &str,
    message: &str,
) -> Option<PersistentVolume> {
    if volume
        .status
        .as_ref()
        .is_some_and(|status| status.phase.as_deref() == Some(phase))
    {
        return None;
    }
    let mut updated = volume.clone();
    let status = updated.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    status.message = Some(message.to_owned()).filter(|message| !message.is_empty());
    Some(updated)
}
