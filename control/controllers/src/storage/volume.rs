//! Reconciles a PersistentVolume: maintains its phase, unbinds it if its claim is bound to another
//! volume, and matches an available volume with a pending claim.
//!
//! Follows `syncVolume` of `pkg/controller/volume/persistentvolume/pv_controller.go`. `reclaim.rs`
//! handles a volume whose claim was deleted.

use caravel_api::ObjectName;
use caravel_api::storage::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, PROVISIONED_BY, annotation, volume_class,
    waits_for_consumer,
};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, name_of, reference};
use crate::storage::actions::{COMPONENT, warning};
use crate::storage::indexes::{claim_name, unbound_claims, volumes_of};
use crate::storage::{binding, matching, reclaim, recycler};

pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume-binder",
    identity: "persistent-volume-binder",
    workers: 5,
    wakes: &[
        on::<PersistentVolume>(itself),
        on::<PersistentVolumeClaim>(of_claim),
        on::<Pod>(recycler::volume_of),
    ],
    reconcile,
};

/// Enqueues the volume in a claim's `spec.volumeName`, from before and after the change, and the
/// volumes whose `claimRef` names the claim. Several volumes can name one claim, if they were
/// matched with it concurrently.
fn of_claim(changed: &Changed<'_>) -> Vec<ObjectName> {
    let mut names = Vec::new();
    for entry in [Some(changed.entry), changed.previous]
        .into_iter()
        .flatten()
    {
        let claim = entry.decode::<PersistentVolumeClaim>().ok();
        if let Some(name) = claim.as_deref().and_then(binding::volume_of) {
            names.push(ObjectName::cluster(name));
        }
    }
    let reserved = volumes_of(changed.cluster, &changed.name());
    names.extend(reserved.map(|volume| name_of(&*volume)));
    names.dedup();
    names
}

/// Acts on the volume's `claimRef`:
///
/// ```text
/// no claimRef                         Available; then bind it to a pending claim
/// claimRef without a UID              Available, but reserved
/// its claim is deleted or recreated   apply the reclaim policy
/// its claim names no volume           wait for the claim's own reconcile
/// its claim names this volume         Bound
/// its claim names another volume      reclaim or unbind this one
/// ```
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(volume) = cluster.get::<PersistentVolume>(key)? else {
        return Ok(Plan::nothing());
    };
    // First add or remove the deletion finalizer, so that it matches the reclaim policy.
    if let Some(updated) = reclaim::with_matching_finalizer(&volume, context.settings) {
        return Ok(Plan::of(vec![Action::update(&updated)]));
    }
    let claim_ref = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.claim_ref.as_ref());
    let Some(claim_ref) = claim_ref else {
        let mut plan = set_phase(&volume, "Available");
        // Search for a claim only once the phase is stored.
        if plan.actions.is_empty() {
            plan = find_claim(cluster, &volume)?;
        }
        return Ok(plan);
    };
    if claim_ref.uid.as_deref().is_none_or(str::is_empty) {
        // The volume is reserved for a claim by name only. Either the claim does not exist yet, or
        // the claim's own reconcile will complete the binding.
        return Ok(set_phase(&volume, "Available"));
    }
    let claim = match claim_name(&volume) {
        Some(name) => cluster.get::<PersistentVolumeClaim>(&name)?,
        None => None,
    };
    let Some(claim) = claim.filter(|claim| claim.metadata.uid == claim_ref.uid) else {
        return reclaim::released(cluster, &volume, context);
    };
    match binding::volume_of(&claim) {
        None => Ok(report_mode_mismatch(&volume, &claim)),
        Some(name) if Some(name) == volume.metadata.name.as_deref() => {
            Ok(set_phase(&volume, "Bound"))
        }
        // The claim is bound to another volume. If `volume` was provisioned for the claim, reclaim
        // it. Otherwise, unbind it.
        Some(_) => {
            let spec = volume.spec.clone().unwrap_or_default();
            // `BOUND_BY_CONTROLLER` means that this controller matched an existing volume with the
            // claim. Such a volume was provisioned for an earlier claim and may still hold that
            // claim's data, so the volume must not be deleted.
            let is_provisioned_for_claim = annotation(&volume.metadata, PROVISIONED_BY).is_some()
                && annotation(&volume.metadata, BOUND_BY_CONTROLLER).is_none()
                && spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
            if is_provisioned_for_claim {
                reclaim::released(cluster, &volume, context)
            } else {
                Ok(Plan::of(vec![Action::update(&binding::unbound(&volume))]))
            }
        }
    }
}

fn set_phase(volume: &PersistentVolume, phase: &str) -> Plan {
    let updated = binding::volume_with_phase(volume, phase, "");
    Plan::of(updated.iter().map(Action::update_status).collect())
}

/// Emits warnings if a claim and the volume that is reserved for it differ in `volumeMode`, which
/// nothing else would report. If the modes agree, there is nothing to do here: the claim's own
/// reconcile completes the binding.
fn report_mode_mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Plan {
    let or_default = |mode: Option<&String>| mode.map_or("Filesystem", String::as_str).to_owned();
    let volume_mode = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_mode.as_ref());
    if or_default(volume_mode) == or_default(matching::claim_spec(claim).volume_mode.as_ref()) {
        return Plan::nothing();
    }
    let name = |name: &Option<String>| name.clone().unwrap_or_default();
    let volume_message = format!(
        "Cannot bind PersistentVolume to requested PersistentVolumeClaim {:?} due to incompatible volumeMode.",
        name(&claim.metadata.name)
    );
    let claim_message = format!(
        "Cannot bind PersistentVolume {:?} to requested PersistentVolumeClaim due to incompatible volumeMode.",
        name(&volume.metadata.name)
    );
    Plan::of(vec![
        Action::Emit(EventRecord::warning(
            reference(volume),
            COMPONENT,
            "VolumeMismatch",
            volume_message,
        )),
        warning(claim, "VolumeMismatch", claim_message),
    ])
}

/// Binds an available volume to the oldest unbound claim that it satisfies.
fn find_claim(cluster: &Cluster, volume: &PersistentVolume) -> Result<Plan, Undecodable> {
    // For a class with `WaitForFirstConsumer`, the scheduler chooses the volume.
    let class = cluster.get::<StorageClass>(&ObjectName::cluster(volume_class(volume)))?;
    if class.as_deref().is_some_and(waits_for_consumer) {
        return Ok(Plan::nothing());
    }
    let waiting = unbound_claims(cluster, volume_class(volume)).filter(|claim| {
        claim.metadata.deletion_timestamp.is_none()
            && annotation(&claim.metadata, BIND_COMPLETED).is_none()
            && matching::fits(volume, claim)
            && !has_reserved_volume(cluster, claim)
    });
    let oldest =
        waiting.min_by_key(|claim| (claim.metadata.creation_timestamp.clone(), name_of(&**claim)));
    let Some(claim) = oldest else {
        return Ok(Plan::nothing());
    };
    let bound = binding::volume_to_claim(volume, &claim);
    Ok(Plan::of(bound.iter().map(Action::update).collect()))
}

/// Whether another volume that satisfies the claim is already reserved for the claim. If that
/// reservation ends, the claim is enqueued, and the claim's reconcile finds an available volume.
fn has_reserved_volume(cluster: &Cluster, claim: &PersistentVolumeClaim) -> bool {
    let volumes = volumes_of(cluster, &name_of(claim));
    let only_reserved = true;
    !matching::candidates(volumes, claim, only_reserved).is_empty()
}
