//! NodeRestriction for PersistentVolumeClaims: a node may report the progress of a resize in the
//! status, and may change nothing else.

use super::change::{Operation, Request};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

pub(super) fn admit(request: &Request<'_>) -> Result<(), String> {
    if request.change.subresource != "status" {
        return Err("may only update PVC status".into());
    }
    if request.change.operation != Operation::Update {
        return Err(request.unexpected_operation());
    }
    if protected_fields(request.old()?) == protected_fields(request.object()?) {
        return Ok(());
    }
    Err(format!(
        "node {:?} is not allowed to update fields other than status.capacity, status.conditions and the allocated resources",
        request.node
    ))
}

/// A copy of the claim in which the fields that a node may change are cleared.
fn protected_fields(claim: &PersistentVolumeClaim) -> PersistentVolumeClaim {
    let mut claim = claim.clone();
    claim.metadata.resource_version = None;
    claim.metadata.managed_fields = None;
    let status = claim.status.get_or_insert_default();
    status.capacity = None;
    status.conditions = None;
    status.allocated_resources = None;
    status.allocated_resource_statuses = None;
    claim
}
