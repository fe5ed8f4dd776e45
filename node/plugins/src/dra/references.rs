//! Finds the ResourceClaims that a pod and its containers refer to, without I/O.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, ContainerExtendedResourceRequest, Pod, PodResourceClaim,
};

use super::error::DraError;

/// Returns the name of the ResourceClaim for an entry of `spec.resourceClaims`, or `None` if the
/// control plane has decided that the pod needs no claim for that entry.
fn claim_name<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> Result<Option<&'a str>, DraError> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(name));
    }
    let statuses = pod
        .status
        .iter()
        .flat_map(|status| &status.resource_claim_statuses);
    let status = statuses.flatten().find(|status| status.name == entry.name);
    let status = status.ok_or_else(|| DraError::NotCreated(entry.name.clone()))?;
    Ok(status.resource_claim_name.as_deref())
}

fn entries(pod: &Pod) -> impl Iterator<Item = &PodResourceClaim> {
    pod.spec
        .iter()
        .flat_map(|spec| &spec.resource_claims)
        .flatten()
}

/// The claim that the scheduler created for extended resources such as `example.com/gpu: 1`, with
/// the requests that it covers.
fn extended_resource_claim(pod: &Pod) -> Option<(&str, &[ContainerExtendedResourceRequest])> {
    let status = pod
        .status
        .as_ref()?
        .extended_resource_claim_status
        .as_ref()?;
    Some((&status.resource_claim_name, &status.request_mappings))
}

/// Whether a claim, and not a device plugin, provides this resource to the pod.
pub fn is_provided_by_claim(pod: &Pod, resource: &str) -> bool {
    extended_resource_claim(pod).is_some_and(|(_, requests)| {
        requests
            .iter()
            .any(|request| request.resource_name == resource)
    })
}

/// Returns the names of the pod's claims. The value is true for a claim that was generated for this
/// pod, and that the pod must therefore own.
pub(super) fn of_pod(pod: &Pod) -> Result<BTreeMap<&str, bool>, DraError> {
    let mut must_own = BTreeMap::new();
    if let Some((name, _)) = extended_resource_claim(pod) {
        must_own.insert(name, true);
    }
    for entry in entries(pod) {
        if let Some(name) = claim_name(pod, entry)? {
            let is_generated = entry.resource_claim_name.is_none();
            must_own.insert(name, is_generated);
        }
    }
    Ok(must_own)
}

/// Returns the claims by name, with the requests that the container uses. An empty request name
/// stands for the whole claim.
pub(super) fn of_container(
    pod: &Pod,
    container: &Container,
) -> Result<BTreeMap<String, Vec<String>>, DraError> {
    let mut requests_by_claim = BTreeMap::<String, Vec<String>>::new();
    let mut add = |claim: &str, request: String| {
        requests_by_claim
            .entry(claim.to_owned())
            .or_default()
            .push(request);
    };
    let used_claims = container
        .resources
        .iter()
        .flat_map(|resources| &resources.claims);
    for used in used_claims.flatten() {
        let Some(entry) = entries(pod).find(|entry| entry.name == used.name) else {
            continue;
        };
        if let Some(name) = claim_name(pod, entry)? {
            add(name, used.request.clone().unwrap_or_default());
        }
    }
    if let Some((name, requests)) = extended_resource_claim(pod) {
        for request in requests {
            if request.container_name == container.name {
                add(name, request.request_name.clone());
            }
        }
    }
    Ok(requests_by_claim)
}
