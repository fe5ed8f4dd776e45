//! How a volume and a claim are tied to each other: what is written into each. Pure.
//!
//! The volume is written first and at the revision it was read at, so that of two claims one is refused. Follows
//! `GetBindVolumeToClaim`, `bindClaimToVolume` and `updateClaimStatus` of upstream's binder.

use caravel_api::ObjectMetaExt;
use caravel_api::storage::{BIND_COMPLETED, BOUND_BY_CONTROLLER, annotation};
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::engine::action::reference;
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

/// Is the claim bound, both by its volume's name and for good?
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

fn is_of(reference: &ObjectReference, claim: &PersistentVolumeClaim) -> bool {
    (&reference.namespace, &reference.name, &reference.uid)
        == (
            &claim.metadata.namespace,
            &claim.metadata.name,
            &claim.metadata.uid,
        )
}

/// The volume as this claim's; `None` where it says so already.
pub fn volume_to_claim(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<PersistentVolume> {
    let known = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.claim_ref.as_ref());
    if known.is_some_and(|known| is_of(known, claim)) {
        return None;
    }
    let mut tied = volume.clone();
    if !matching::is_reserved(volume, claim) {
        annotate(&mut tied.metadata, BOUND_BY_CONTROLLER, "yes");
    }
    tied.spec.get_or_insert_default().claim_ref = Some(reference(claim));
    Some(tied)
}

/// The claim as one that has this volume; `None` where it says so already.
pub fn claim_to_volume(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
) -> Option<PersistentVolumeClaim> {
    let mut tied = claim.clone();
    let name = volume.metadata.name();
    if volume_of(claim) != Some(name) {
        tied.spec.get_or_insert_default().volume_name = Some(name.to_owned());
        annotate(&mut tied.metadata, BOUND_BY_CONTROLLER, "yes");
    }
    annotate(&mut tied.metadata, BIND_COMPLETED, "yes");
    (tied != *claim).then_some(tied)
}

/// The volume without its claim: as its user set it apart, or free.
pub fn untied(volume: &PersistentVolume) -> PersistentVolume {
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

/// The claim with this phase and what its volume gives it; `None` where that is shown already.
pub fn claim_in(
    claim: &PersistentVolumeClaim,
    phase: &str,
    volume: Option<&PersistentVolume>,
) -> Option<PersistentVolumeClaim> {
    let mut told = claim.clone();
    let status = told.status.get_or_insert_default();
    let becomes = status.phase.as_deref() != Some(phase);
    status.phase = Some(phase.to_owned());
    match volume.and_then(|volume| volume.spec.as_ref()) {
        Some(spec) => {
            status.access_modes.clone_from(&spec.access_modes);
            // Afterwards a difference may be meant: a volume that was made larger before its file system.
            if becomes {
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
    (told != *claim).then_some(told)
}

/// The volume in this phase; `None` where it is.
pub fn volume_in(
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
    let mut told = volume.clone();
    let status = told.status.get_or_insert_default();
    status.phase = Some(phase.to_owned());
    status.message = Some(message.to_owned()).filter(|message| !message.is_empty());
    Some(told)
}
