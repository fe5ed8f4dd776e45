//! Delays the removal of a PersistentVolumeClaim while a pod uses it, and of a PersistentVolume while it is bound.
//!
//! Follows `pkg/controller/volume/{pvcprotection,pvprotection}`. Admission adds a finalizer to new objects, and these
//! controllers remove it once nothing needs the object.

use caravel_api::storage::{CLAIM_PROTECTION, VOLUME_PROTECTION, claim_of};
use caravel_api::{Kind, ObjectName};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};

use super::indexes::{claims_in, pods_of};
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};

pub const CLAIMS: Controller = Controller {
    name: "persistentvolumeclaim-protection",
    identity: "pvc-protection-controller",
    workers: 2,
    wakes: &[
        on::<PersistentVolumeClaim>(itself),
        // `if_any` ignores changes to pods while there are no claims.
        on::<Pod>(claims_of_deleted_pod).if_any::<PersistentVolumeClaim>(),
    ],
    reconcile: reconcile_claim,
};

pub const VOLUMES: Controller = Controller {
    name: "persistentvolume-protection",
    identity: "pv-protection-controller",
    workers: 2,
    wakes: &[on::<PersistentVolume>(itself)],
    reconcile: reconcile_volume,
};

/// Enqueues the claims of a pod that is terminating or deleted, since the pod may have been the
/// last user of those claims.
fn claims_of_deleted_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    if !changed.deleted && !changed.meta().is_terminating() {
        return Vec::new();
    }
    claims_in(changed.entry)
        .into_iter()
        .map(|claim| ObjectName::new(changed.meta().namespace.clone(), claim))
        .collect()
}

fn reconcile_claim(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(claim) = cluster.get::<PersistentVolumeClaim>(key)? else {
        return Ok(Plan::nothing());
    };
    let is_terminating = claim.metadata.deletion_timestamp.is_some();
    Ok(sync_finalizer(
        &*claim,
        CLAIM_PROTECTION,
        is_terminating && !is_used(cluster, key, &claim),
    ))
}

fn reconcile_volume(
    cluster: &Cluster,
    key: &ObjectName,
    _: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(volume) = cluster.get::<PersistentVolume>(key)? else {
        return Ok(Plan::nothing());
    };
    let bound = volume
        .status
        .as_ref()
        .is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    let is_terminating = volume.metadata.deletion_timestamp.is_some();
    Ok(sync_finalizer(
        &*volume,
        VOLUME_PROTECTION,
        is_terminating && !bound,
    ))
}

/// Removes the finalizer if `may_remove`, which means that the object is terminating and no longer
/// in use. Adds the finalizer to an object that lacks it and is not terminating.
fn sync_finalizer<K: Kind>(object: &K, finalizer: &str, may_remove: bool) -> Plan {
    let metadata = object.metadata();
    let has_finalizer = metadata
        .finalizers
        .iter()
        .flatten()
        .any(|name| name == finalizer);
    let mut changed = object.clone();
    let finalizers = changed.metadata_mut().finalizers.get_or_insert_default();
    if has_finalizer && may_remove {
        finalizers.retain(|name| name != finalizer);
    } else if !has_finalizer && metadata.deletion_timestamp.is_none() {
        finalizers.push(finalizer.to_owned());
    } else {
        return Plan::nothing();
    }
    Plan::of(vec![Action::update(&changed)])
}

/// Whether a scheduled pod uses the claim. An unscheduled pod does not count, because it will not
/// get a node while the claim is terminating. A pod that names the claim and cannot be decoded
/// counts as a user.
fn is_used(cluster: &Cluster, key: &ObjectName, claim: &PersistentVolumeClaim) -> bool {
    let mut scheduled = pods_of(cluster, key).filter(|pod| pod.meta.node.is_some());
    scheduled.any(|pod| pod.decode::<Pod>().ok().is_none_or(|pod| uses(&pod, claim)))
}

/// Whether the pod uses the claim.
///
/// A pod that owns the claim stops using it once the pod has shut down. Otherwise the pod and the
/// claim would wait for each other forever, because a pod that is deleted in the foreground waits
/// for the claims that it owns.
///
/// A generic ephemeral volume counts as using the claim only if the pod owns the claim.
fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let meta = &pod.metadata;
    let shut_down =
        meta.deletion_timestamp.is_some() && meta.deletion_grace_period_seconds == Some(0);
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let owned = owners.any(|owner| Some(&owner.uid) == meta.uid.as_ref());
    if owned && shut_down {
        return false;
    }
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .filter(|volume| volume.persistent_volume_claim.is_some() || owned)
        .any(|volume| claim_of(meta, volume) == claim.metadata.name)
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    #[tokio::test]
    async fn a_claim_is_removed_after_its_last_pod() {
        let claim = |meta: &str| {
            format!(
                "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: c, namespace: a, uid: c{meta}}}}}"
            )
        };
        let pod = |node: &str| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, uid: p}}, spec: {{{node}containers: [], volumes: [{{name: v, persistentVolumeClaim: {{claimName: c}}}}]}}}}"
            )
        };
        let finalizer = ", finalizers: [kubernetes.io/pvc-protection]";
        let deleted = format!("{finalizer}, deletionTimestamp: 2026-01-01T00:00:00Z");
        // Each case has the objects and the expected write, which adds or removes the finalizer.
        for (objects, expected) in [
            (vec![claim(finalizer)], ""),
            (vec![claim("")], "update persistentvolumeclaim a/c\n"),
            (vec![claim(&deleted), pod("nodeName: n, ")], ""),
            // A pod that cannot be decoded counts as a user.
            (
                vec![claim(&deleted), pod("nodeName: n, priority: undecodable, ")],
                "",
            ),
            // An unscheduled pod does not count.
            (
                vec![claim(&deleted), pod("")],
                "update persistentvolumeclaim a/c\n",
            ),
        ] {
            assert_eq!(plan(&super::CLAIMS, "a/c", &objects).await, expected);
        }
    }

    #[tokio::test]
    async fn a_claim_does_not_wait_for_an_owner_that_has_shut_down() {
        let deleted = "deletionTimestamp: 2026-01-01T00:00:00Z";
        let released = "update persistentvolumeclaim a/p-v\n";
        let (ephemeral, named) = ("ephemeral: {}", "persistentVolumeClaim: {claimName: p-v}");
        // Each case has the volume of the terminating pod `p`, the UID of the claim's owner, the
        // pod's remaining grace period, and the expected write.
        for (volume, owner, grace, expected) in [
            (ephemeral, "p", 30, ""),
            (ephemeral, "p", 0, released),
            // An ephemeral volume does not use a claim that another pod owns.
            (ephemeral, "q", 30, released),
            (named, "p", 30, ""),
            (named, "p", 0, released),
            (named, "q", 0, ""),
        ] {
            let objects = [
                format!(
                    "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: p-v, namespace: a, uid: c, {deleted}, finalizers: [kubernetes.io/pvc-protection], ownerReferences: [{{apiVersion: v1, kind: Pod, name: p, uid: {owner}}}]}}}}"
                ),
                format!(
                    "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, uid: p, {deleted}, deletionGracePeriodSeconds: {grace}, finalizers: [foregroundDeletion]}}, spec: {{nodeName: n1, containers: [], volumes: [{{name: v, {volume}}}]}}}}"
                ),
            ];
            let planned = plan(&super::CLAIMS, "a/p-v", &objects).await;
            assert_eq!(planned, expected, "{volume}, owner {owner}, grace {grace}");
        }
    }
}
