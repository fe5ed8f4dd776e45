//! The ResourceClaims that a pod and its containers refer to. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, ContainerExtendedResourceRequest, Pod, PodResourceClaim,
};

/// The claim's name. None if the control plane has decided that the pod needs none.
fn name<'a>(pod: &'a Pod, entry: &'a PodResourceClaim) -> Result<Option<&'a str>, String> {
    if let Some(name) = &entry.resource_claim_name {
        return Ok(Some(name));
    }
    let statuses = pod.status.iter().flat_map(|it| &it.resource_claim_statuses);
    let status = statuses.flatten().find(|it| it.name == entry.name);
    let status = status.ok_or_else(|| format!("ResourceClaim {:?} not created yet", entry.name))?;
    Ok(status.resource_claim_name.as_deref())
}

fn entries(pod: &Pod) -> impl Iterator<Item = &PodResourceClaim> {
    pod.spec.iter().flat_map(|it| &it.resource_claims).flatten()
}

/// The claim that the scheduler made for requests such as `example.com/gpu: 1`, with the requests that it covers.
pub(crate) fn extended(pod: &Pod) -> Option<(&str, &[ContainerExtendedResourceRequest])> {
    let status = pod
        .status
        .as_ref()?
        .extended_resource_claim_status
        .as_ref()?;
    Some((&status.resource_claim_name, &status.request_mappings))
}

/// Whether a claim, and not a device plugin, provides this resource to the pod.
pub(crate) fn covers(pod: &Pod, resource: &str) -> bool {
    extended(pod).is_some_and(|it| it.1.iter().any(|it| it.resource_name == resource))
}

/// By name, with whether the claim was generated for this pod, which must then own it.
pub(super) fn of_pod(pod: &Pod) -> Result<BTreeMap<&str, bool>, String> {
    let mut all = BTreeMap::from_iter(extended(pod).map(|it| (it.0, true)));
    for entry in entries(pod) {
        all.extend(name(pod, entry)?.map(|name| (name, entry.resource_claim_name.is_none())));
    }
    Ok(all)
}

/// By name, with the requests that the container uses. An empty one is the whole claim.
pub(super) fn of_container(
    pod: &Pod,
    container: &Container,
) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut all = BTreeMap::<String, Vec<String>>::new();
    for used in container
        .resources
        .iter()
        .flat_map(|it| &it.claims)
        .flatten()
    {
        let entry = entries(pod).find(|it| it.name == used.name);
        if let Some(name) = entry.map(|it| name(pod, it)).transpose()?.flatten() {
            (all.entry(name.to_owned()).or_default())
                .push(used.request.clone().unwrap_or_default());
        }
    }
    if let Some((name, requests)) = extended(pod) {
        for request in (requests.iter()).filter(|it| it.container_name == container.name) {
            (all.entry(name.to_owned()).or_default()).push(request.request_name.clone());
        }
    }
    Ok(all)
}
