//! Applies the reclaim policy of a volume whose claim was deleted: `Retain`, `Delete` or `Recycle`.
//!
//! Follows `reclaimVolume` of `pkg/controller/volume/persistentvolume/pv_controller.go`. An external provisioner
//! deletes its own volumes.

use caravel_api::storage::{LOCAL_PATH, PROVISIONED_BY, annotation};
use caravel_api::{Kind, NodeName, ObjectMetaExt};
use caravel_pod::shared_fs::{PROVISIONER as SHARED_FS, is_shared};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{Node, PersistentVolume};

use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::{Action, Plan};
use crate::engine::writes::outcomes::Verb;
use crate::settings::Settings;
use crate::storage::actions::{FINALIZER, failed, remove_object};
use crate::storage::local_path::{self, ON_NODE};
use crate::storage::{binding, recycler, shared_fs};

/// Returns the volume with the deletion finalizer added or removed to match the reclaim policy, or
/// `None` if no change is needed.
///
/// The finalizer keeps the PersistentVolume until a built-in provisioner has deleted its data. A
/// volume whose data will never be deleted must lose the finalizer here, or it would stay for ever.
/// One example, as in upstream, is a volume that is deleted while it is Available.
pub fn with_matching_finalizer(
    volume: &PersistentVolume,
    settings: &Settings,
) -> Option<PersistentVolume> {
    let (meta, spec) = (&volume.metadata, volume.spec.as_ref()?);
    let has_delete_policy = spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    let claim = spec
        .claim_ref
        .as_ref()
        .and_then(|claim| claim.uid.as_deref());
    let claimed = claim.is_some_and(|uid| !uid.is_empty());
    let phase = volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let is_built_in = match annotation(meta, PROVISIONED_BY) {
        Some(LOCAL_PATH) => spec.local.is_some() && local_path::is_own(volume, settings),
        Some(SHARED_FS) => is_shared(spec),
        _ => false,
    };
    let is_terminating = meta.deletion_timestamp.is_some();
    let has_finalizer = meta
        .finalizers
        .iter()
        .flatten()
        .any(|name| name == FINALIZER);
    // The data of a terminating volume is deleted only if the volume has a claim and a built-in
    // provisioner.
    let is_reclaimed_here = claimed && is_built_in;
    let keeps_data = !has_delete_policy || (is_terminating && !is_reclaimed_here);
    let should_remove = has_finalizer && keeps_data;
    let should_add = !has_finalizer
        && has_delete_policy
        && is_built_in
        && !is_terminating
        && phase == Some("Bound");
    (should_remove || should_add).then(|| {
        let mut changed = volume.clone();
        let finalizers = changed.metadata.finalizers.get_or_insert_default();
        finalizers.retain(|name| name != FINALIZER);
        if should_add {
            finalizers.push(FINALIZER.to_owned());
        }
        changed
    })
}

/// Returns the writes for the next step of reclaiming a volume whose claim was deleted.
pub fn released(
    cluster: &Cluster,
    volume: &PersistentVolume,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let phase = volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    // The phase Failed stays visible while the reclaim is retried.
    if !matches!(phase, Some("Released" | "Failed"))
        && let Some(released) = binding::volume_with_phase(volume, "Released", "")
    {
        return Ok(Plan::of(vec![Action::update_status(&released)]));
    }
    let policy = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    match policy {
        Some("Retain") | None => Ok(Plan::nothing()),
        Some("Delete") => Ok(delete(cluster, volume, context)),
        Some("Recycle") => recycler::recycle(cluster, volume, context),
        Some(_) => Ok(failed(
            volume,
            "VolumeUnknownReclaimPolicy",
            "Volume has unrecognized PersistentVolumeReclaimPolicy",
        )),
    }
}

/// Applies the policy `Delete`. A local-path volume is deleted here: first its directory, and then
/// the PersistentVolume. For any other volume, the `match` returns early.
fn delete(cluster: &Cluster, volume: &PersistentVolume, context: &ReconcileContext<'_>) -> Plan {
    let provisioner = annotation(&volume.metadata, PROVISIONED_BY);
    let spec = volume.spec.clone().unwrap_or_default();
    let path = match (provisioner, &spec.local) {
        (_, Some(local)) if local_path::is_own(volume, context.settings) => local.path.clone(),
        (Some(SHARED_FS), _) if is_shared(&spec) => {
            return shared_fs::delete(cluster, volume, context);
        }
        // An external provisioner or a CSI driver deletes these volumes.
        (Some(foreign), _) if !foreign.starts_with("kubernetes.io/") => return Plan::nothing(),
        (None, _) if spec.csi.is_some() => return Plan::nothing(),
        _ => {
            let name = volume.metadata.name();
            let why = format!(
                "error getting deleter volume plugin for volume {name:?}: no deletable volume plugin matched"
            );
            return failed(volume, "VolumeFailedDelete", &why);
        }
    };
    // If the previous reconcile could not remove the directory on its node (`Discard`), report that
    // once, and then retry. `failed` returns no actions once the volume's phase is Failed.
    if let Some(error) = context.last.refusal(Verb::Discard) {
        let report = failed(volume, "VolumeFailedDelete", &error.to_string());
        if !report.actions.is_empty() {
            return report;
        }
    }
    let mut plan = Plan::nothing();
    let node = annotation(&volume.metadata, ON_NODE).unwrap_or_default();
    // If the node no longer exists, there is no directory to remove.
    if cluster
        .entry(&Node::resource_type().key("", node))
        .is_some()
    {
        plan.push(Action::Discard {
            node: NodeName::new(node),
            path,
        });
    }
    plan.actions.extend(remove_object(volume));
    plan
}
