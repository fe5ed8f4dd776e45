//! How pods and ResourceClaims refer to each other. Follows `k8s.io/dynamic-resource-allocation/resourceclaim`.
//!
//! In this file, a *claim* is a ResourceClaim.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use caravel_api::{Kind, ObjectMetaExt, ObjectName};
use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim, ResourceClaimConsumerReference,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::engine::controller::Changed;
use crate::engine::writes::action::name_of;
use crate::query::mentions;
use crate::workload::adoption::{controller_of, controller_reference};
use crate::workload::pods;

/// The finalizer that delays the deletion of a claim that the scheduler has allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// The limit of `status.reservedFor`.
pub const MAX_CONSUMERS: usize = 256;
/// The maximum number of generated or unallocated claims of one pod. The limit bounds the objects
/// that a pod adds to the store, and the depth of the scheduler's search.
pub const MAX_CLAIMS: usize = 128;

/// The pod's *entries*: the items of `spec.resourceClaims`, each of which names a claim or a template.
pub fn entries(pod: &Pod) -> &[PodResourceClaim] {
    let entries = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.resource_claims.as_deref());
    entries.unwrap_or_default()
}

/// Maps the name of each of the pod's entries to the claim that was generated from its template.
/// The value is `None` if the entry needs no claim.
pub fn generated_names(pod: &Pod) -> HashMap<&str, Option<&str>> {
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| &status.resource_claim_statuses);
    let statuses = statuses.flatten();
    statuses
        .map(|status| (status.name.as_str(), status.resource_claim_name.as_deref()))
        .collect()
}

/// The claim that the scheduler created for the pod's extended resources.
pub fn extended_name(pod: &Pod) -> Option<&str> {
    let status = pod.status.as_ref()?.extended_resource_claim_status.as_ref();
    Some(&status?.resource_claim_name)
}

/// The names of the claims of the pod's entries, except those that have yet to be generated.
pub fn names(pod: &Pod) -> BTreeSet<&str> {
    let named = entries(pod)
        .iter()
        .filter_map(|entry| entry.resource_claim_name.as_deref());
    named
        .chain(generated_names(pod).into_values().flatten())
        .collect()
}

/// Whether a claim has yet to be generated from a template.
pub fn awaits_claims(pod: &Pod) -> bool {
    let generated = generated_names(pod);
    let mut templated = entries(pod)
        .iter()
        .filter(|entry| entry.resource_claim_name.is_none());
    templated.any(|entry| !generated.contains_key(entry.name.as_str()))
}

/// Whether the pod will never run again.
pub fn is_done(pod: &Pod) -> bool {
    pods::is_terminal(pod) || (pod.metadata.deletion_timestamp.is_some() && !is_bound(pod))
}

pub fn is_bound(pod: &Pod) -> bool {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    node.is_some_and(|node| !node.is_empty())
}

pub(super) fn has_claims(pod: &Pod) -> bool {
    !entries(pod).is_empty() || extended_name(pod).is_some()
}

/// Decodes a stored pod. Returns `None` without decoding if a text search of the JSON shows that
/// the pod has no claim.
pub(super) fn claiming_pod(stored: &Arc<caravel_store::Entry>) -> Option<Arc<Pod>> {
    if !mentions::resource_claim(stored) {
        return None;
    }
    stored.decode().ok()
}

/// An event handler that enqueues the claims that a changed pod uses or owns.
pub(super) fn of_changed_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    let Some(pod) = claiming_pod(changed.entry).filter(|pod| has_claims(pod)) else {
        return Vec::new();
    };
    let claim_keys = ResourceClaim::resource_type().prefix(None);
    let dependents = changed.cluster.owned_by(&changed.meta().uid);
    let owned = dependents
        .filter(|dependent| claim_keys.contains(&dependent.key))
        .map(|claim| claim.key.object());
    let used = names(&pod).into_iter().chain(extended_name(&pod));
    used.map(|name| ObjectName::new(changed.meta().namespace.clone(), name))
        .chain(owned)
        .collect()
}

pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

pub fn results(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    let results = allocation
        .devices
        .as_ref()
        .and_then(|devices| devices.results.as_deref());
    results.unwrap_or_default()
}

pub fn consumers(claim: &ResourceClaim) -> &[ResourceClaimConsumerReference] {
    let consumers = claim
        .status
        .as_ref()
        .and_then(|status| status.reserved_for.as_deref());
    consumers.unwrap_or_default()
}

pub fn is_pod(consumer: &ResourceClaimConsumerReference) -> bool {
    consumer.resource == "pods" && consumer.api_group.as_deref().is_none_or(str::is_empty)
}

pub fn is_reserved_for(claim: &ResourceClaim, uid: &str) -> bool {
    consumers(claim).iter().any(|consumer| consumer.uid == uid)
}

/// The claim with the pod added to `status.reservedFor`.
pub fn reserved_for(claim: &ResourceClaim, pod: &Pod) -> ResourceClaim {
    let mut claim = claim.clone();
    let status = claim.status.get_or_insert_default();
    status
        .reserved_for
        .get_or_insert_default()
        .push(ResourceClaimConsumerReference {
            api_group: None,
            resource: "pods".to_owned(),
            name: name_of(pod).name,
            uid: pod.metadata.uid().to_owned(),
        });
    claim
}

pub fn has_finalizer(claim: &ResourceClaim) -> bool {
    claim
        .metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == FINALIZER)
}

pub fn is_owned_by(claim: &ResourceClaim, pod: &Pod) -> bool {
    controller_of(&claim.metadata)
        .is_some_and(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref())
}

/// Builds the metadata of a new claim that a pod owns. Its `generateName` is `<pod>-<purpose>-`. If
/// that prefix is too long, both parts are shortened in proportion, so that they stay recognizable.
pub fn new_claim_metadata(pod: &Pod, purpose: &str) -> ObjectMeta {
    /// The length to shorten to. It leaves room for a hyphen and five random characters within the
    /// 63 characters of a DNS label.
    const MAX_PREFIX: usize = 57;
    let ObjectName { namespace, name } = name_of(pod);
    let mut prefix = format!("{name}-{purpose}-");
    if prefix.len() > MAX_PREFIX {
        let cut = |text: &str| {
            let length = (text.len() * MAX_PREFIX / prefix.len()).max(1);
            crate::names::prefix(text, length).to_owned()
        };
        prefix = format!("{}-{}", cut(&name), cut(purpose));
    }
    ObjectMeta {
        generate_name: Some(prefix),
        namespace: Some(namespace),
        owner_references: Some(vec![controller_reference(pod)]),
        ..ObjectMeta::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_has_a_valid_prefix_for_names_of_any_length() {
        for (name_length, purpose_length) in [(1, 63), (253, 1), (253, 63)] {
            let pod = serde_json::json!({"metadata": {"name": "p".repeat(name_length)}});
            let purpose = "c".repeat(purpose_length);
            let metadata = new_claim_metadata(&serde_json::from_value(pod).unwrap(), &purpose);
            let name = metadata.generate_name.unwrap() + "x";
            assert!(
                caravel_api::names::dns_subdomain(&name).is_empty(),
                "{name}"
            );
        }
    }
}
