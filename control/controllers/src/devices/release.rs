//! Releases a ResourceClaim when its pods are done. The controller removes the pods' reservations,
//! then the allocation, and then the finalizer. It also deletes the claim if the claim was
//! generated for a pod.
//!
//! That normally takes two reconciles:
//!
//! 1. The first updates the status. It removes the done pods from `reservedFor`, and also removes
//!    the allocation if no consumer is left.
//! 2. That update triggers the second, which removes the finalizer and deletes a generated claim.
//!
//! Follows `pkg/controller/resourceclaim`. The built-in scheduler adds a finalizer to each claim
//! that it allocates. An allocation without that finalizer belongs to another controller, and is
//! left alone.

use caravel_api::{Kind, ObjectName, time};
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;

use super::claims::{self, FINALIZER};
use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::workload::adoption::controller_of;

pub const CONTROLLER: Controller = Controller {
    name: "resource-claim-release",
    identity: "resource-claim-controller",
    workers: 16,
    wakes: &[
        // A changed claim is reconciled. A changed pod reconciles its claims, if any claim exists.
        on::<ResourceClaim>(itself),
        on::<Pod>(claims::of_changed_pod).if_any::<ResourceClaim>(),
    ],
    reconcile,
};

/// Tells the second reconcile that the first has just removed the allocation. It is passed as the
/// name of a timer, whose elapsed time is not used.
const DEALLOCATED: &str = "deallocated";
/// How long an unallocated claim keeps the finalizer. The scheduler adds the finalizer first and
/// allocates in a second write, so the finalizer must not be removed in between.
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
    // A pod is done if it was deleted, was replaced by one with another UID, or will not run again.
    let is_pod_done = |name: &str, uid: &str| -> Result<bool, Undecodable> {
        let pod = cluster.get::<Pod>(&ObjectName::new(key.namespace.clone(), name))?;
        Ok(pod.is_none_or(|pod| pod.metadata.uid.as_deref() != Some(uid) || claims::is_done(&pod)))
    };
    // The consumers that keep their reservation. Consumers other than pods always do.
    let mut remaining_consumers = Vec::new();
    for consumer in claims::consumers(&stored) {
        if !claims::is_pod(consumer) || !is_pod_done(&consumer.name, &consumer.uid)? {
            remaining_consumers.push(consumer.clone());
        }
    }
    let has_finalizer = claims::has_finalizer(&stored);
    let is_terminating = entry.meta.is_terminating();
    let is_allocated = claims::allocation(&stored).is_some();
    let has_done_pods = remaining_consumers.len() < claims::consumers(&stored).len();
    // Deallocate when the last consumer leaves, or when a claim without consumers is deleted.
    let deallocates = has_finalizer
        && is_allocated
        && remaining_consumers.is_empty()
        && (has_done_pods || is_terminating);
    let (mut plan, mut claim) = (Plan::nothing(), ResourceClaim::clone(&stored));
    if deallocates {
        claim.status = Some(Default::default());
        plan.running_timers.insert(DEALLOCATED.to_owned());
        plan.push(Action::update_status(&claim));
        return Ok(plan);
    }
    // Otherwise only remove the reservations of the pods that are done.
    if has_done_pods {
        claim.status.get_or_insert_default().reserved_for =
            (!remaining_consumers.is_empty()).then_some(remaining_consumers);
        plan.push(Action::update_status(&claim));
        return Ok(plan);
    }
    if !remaining_consumers.is_empty() {
        // The claim is still in use by all of its consumers.
        return Ok(plan);
    }
    // From here on, the claim has no consumers, and its status needs no change.
    if has_finalizer && !is_allocated {
        let last_change_seen_at = (context.first_seen)(entry.revision);
        let due = time::after(last_change_seen_at, ALLOCATION_SECONDS);
        let was_just_deallocated = context.last.timer_elapsed.contains_key(DEALLOCATED);
        // The scheduler may have just added the finalizer, and be about to allocate. So the removal
        // waits until `due`, unless the claim is being deleted or was just deallocated here.
        if is_terminating || was_just_deallocated || due <= context.now {
            if let Some(finalizers) = &mut claim.metadata.finalizers {
                finalizers.retain(|finalizer| finalizer != FINALIZER);
            }
            plan.push(Action::update(&claim));
        } else {
            plan.again(due);
        }
    }
    // A generated claim is deleted here only if its pod is done but still exists. Once the pod is
    // deleted, the garbage collector deletes the claim.
    let owning_pod = controller_of(&stored.metadata)
        .filter(|owner| owner.api_version == "v1" && owner.kind == "Pod");
    if !is_terminating
        && let Some(owner) = owning_pod
        && cluster.by_uid(&owner.uid).is_some()
        && is_pod_done(&owner.name, &owner.uid)?
    {
        plan.push(Action::delete(&*stored));
    }
    Ok(plan)
}
