//! Computes the writes that allocate and reserve a pod's ResourceClaims, or release them. This
//! module does no I/O. A *grant* is one claim with the allocation that the scheduler has decided on
//! for the pod.

use caravel_api::ObjectMetaExt;
use caravel_controllers::Action;
use caravel_controllers::devices::claims::{
    FINALIZER, allocation, consumers, has_finalizer, is_reserved_for, reserved_for, results,
};
use caravel_controllers::engine::writes::action::name_of;
use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest, Pod};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};

/// The ResourceClaims that a pod gets on its node, with their allocations.
#[derive(Debug, Default)]
pub struct Grants {
    pub node: String,
    /// If devices provide the pod's extended resources, the scheduler creates a claim for them.
    /// That claim comes last, and has no name until it is created.
    pub claims: Vec<Grant>,
    /// For the claim for extended resources, which container uses each of its requests.
    pub mappings: Vec<ContainerExtendedResourceRequest>,
}

#[derive(Debug)]
pub struct Grant {
    pub claim: std::sync::Arc<ResourceClaim>,
    pub allocation: AllocationResult,
    /// Whether this scheduling attempt chose the devices. If not, the claim was already allocated.
    pub is_new: bool,
}

impl Grants {
    pub fn new_allocations(&self) -> impl Iterator<Item = &AllocationResult> {
        let new = self.claims.iter().filter(|grant| grant.is_new);
        new.map(|grant| &grant.allocation)
    }
}

impl Grant {
    /// Returns the next write to the stored claim, or `None` once the claim is allocated as decided
    /// and reserved for the pod. Fails if somebody else has deleted, allocated or deallocated the
    /// claim meanwhile.
    pub fn next_write(&self, stored: &ResourceClaim, pod: &Pod) -> Result<Option<Action>, String> {
        let meanwhile = |what| {
            Err(format!(
                "claim {} got {what} in the meantime",
                name_of(stored)
            ))
        };
        let uid = &self.claim.metadata.uid;
        if stored.metadata.deletion_timestamp.is_some()
            || (uid.is_some() && *uid != stored.metadata.uid)
        {
            return meanwhile("deleted");
        }
        match allocation(stored) {
            Some(other) if !is_same(other, &self.allocation) => meanwhile("allocated elsewhere"),
            Some(_) if is_reserved_for(stored, pod.metadata.uid()) => Ok(None),
            // The claim has the right devices, and only lacks the reservation for this pod.
            Some(_) => Ok(Some(Action::update_status(&reserved_for(stored, pod)))),
            None if !self.is_new => meanwhile("deallocated elsewhere"),
            // A new allocation takes two writes. The first adds the finalizer, and the second
            // stores the allocation and the reservation in the status.
            None if !has_finalizer(stored) => {
                let mut claim = stored.clone();
                claim
                    .metadata
                    .finalizers
                    .get_or_insert_default()
                    .push(FINALIZER.to_owned());
                Ok(Some(Action::update(&claim)))
            }
            None => {
                let mut claim = reserved_for(stored, pod);
                claim.status.get_or_insert_default().allocation = Some(self.allocation.clone());
                Ok(Some(Action::update_status(&claim)))
            }
        }
    }
}

/// Whether two allocations have the same devices and nodes. The API server may normalize the other
/// fields.
fn is_same(a: &AllocationResult, b: &AllocationResult) -> bool {
    let devices = |allocation| {
        results(allocation).iter().map(|result| {
            (
                &result.driver,
                &result.pool,
                &result.device,
                &result.share_id,
            )
        })
    };
    a.node_selector == b.node_selector && devices(a).eq(devices(b))
}

/// Removes the reservation of a pod, and deallocates the claim if it has no other consumer.
/// Returns `None` if nothing changes.
pub fn unreserve(claim: &ResourceClaim, pod_uid: &str) -> Option<Action> {
    let mut others = consumers(claim).to_vec();
    others.retain(|consumer| consumer.uid != pod_uid);
    let mut changed = claim.clone();
    let status = changed.status.get_or_insert_default();
    if others.is_empty() {
        *status = Default::default();
    } else {
        status.reserved_for = Some(others);
    }
    (changed.status != claim.status).then(|| Action::update_status(&changed))
}
