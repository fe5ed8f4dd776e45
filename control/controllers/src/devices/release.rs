//! Releases a ResourceClaim when its pods are done. It removes their reservations, then the allocation, then the
//! finalizer, and deletes the claim if it was generated for a pod.
//!
//! Follows `pkg/controller/resourceclaim`. An allocation without the finalizer belongs to another controller, and is
//! left alone.

use caravel_api::{Kind, ObjectName, time};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;

use super::claims::{self, FINALIZER};
use crate::cluster::Cluster;
use crate::engine::action::{Action, Plan};
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::workload::adoption::controller_of;

pub const CONTROLLER: Controller = Controller {
    name: "resource-claim-release",
    identity: "resource-claim-controller",
    workers: 16,
    wakes: &[
        on::<ResourceClaim>(itself),
        on::<Pod>(claims::of_changed_pod).if_any::<ResourceClaim>(),
    ],
    reconcile,
};

/// The name in `Plan::waits` that tells the next reconcile that this plan removed the allocation.
const DEALLOCATED: &str = "deallocated";
/// The scheduler adds the finalizer before it allocates, so an unallocated claim keeps it for this many seconds.
const ALLOCATION_SECONDS: i64 = 30;

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(entry) = cluster.entry(&ResourceClaim::resource_type().key(&key.namespace, &key.name))
    else {
        return Ok(Plan::nothing());
    };
    let stored = entry.decode::<ResourceClaim>()?;
    let is_over = |name: &str, uid: &str| -> Result<bool, Undecodable> {
        let pod = cluster.get::<Pod>(&ObjectName::new(key.namespace.clone(), name))?;
        Ok(pod.is_none_or(|pod| pod.metadata.uid.as_deref() != Some(uid) || claims::is_done(&pod)))
    };
    let mut remaining = Vec::new();
    for consumer in claims::consumers(&stored) {
        if !claims::is_pod(consumer) || !is_over(&consumer.name, &consumer.uid)? {
            remaining.push(consumer.clone());
        }
    }
    let (is_ours, is_terminating) = (claims::has_finalizer(&stored), entry.meta.is_terminating());
    let is_allocated = claims::allocation(&stored).is_some();
    let has_shrunk = remaining.len() < claims::consumers(&stored).len();
    let deallocates =
        is_ours && is_allocated && remaining.is_empty() && (has_shrunk || is_terminating);
    let (mut plan, mut claim) = (Plan::nothing(), ResourceClaim::clone(&stored));
    if deallocates {
        claim.status = Some(Default::default());
        plan.waits.insert(DEALLOCATED.to_owned());
    } else if has_shrunk {
        claim.status.get_or_insert_default().reserved_for =
            Some(remaining).filter(|remaining| !remaining.is_empty());
    } else if !remaining.is_empty() {
        return Ok(plan);
    }
    if deallocates || has_shrunk {
        plan.push(Action::update_status(&claim));
        return Ok(plan);
    }
    if is_ours && !is_allocated {
        let due = time::after((context.seen)(entry.revision), ALLOCATION_SECONDS);
        if is_terminating || context.last.waited.contains_key(DEALLOCATED) || due <= context.now {
            claim
                .metadata
                .finalizers
                .iter_mut()
                .for_each(|all| all.retain(|finalizer| finalizer != FINALIZER));
            plan.push(Action::update(&claim));
        } else {
            plan.again(due);
        }
    }
    // The garbage collector deletes the claims of a pod that is gone.
    let owner = controller_of(&stored.metadata)
        .filter(|owner| owner.api_version == "v1" && owner.kind == "Pod");
    if let Some(owner) =
        owner.filter(|owner| !is_terminating && cluster.by_uid(&owner.uid).is_some())
        && is_over(&owner.name, &owner.uid)?
    {
        plan.push(Action::delete(&*stored));
    }
    Ok(plan)
}
