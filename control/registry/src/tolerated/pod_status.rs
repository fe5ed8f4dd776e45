//! Tolerated errors in a pod's status: Kubernetes rejects them, and Caravel only warns. Follows
//! `ValidatePodStatusUpdate`.

use caravel_pod::spec::containers;
use k8s_openapi::api::core::v1::{
    Container, ContainerStatus, Pod, PodExtendedResourceClaimStatus, PodSpec,
};

use super::{STATUS, for_each_item};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

pub(super) fn status(errors: &mut ErrorList, new: &Pod, old: Option<&Pod>) {
    let (Some(status), Some(old)) = (&new.status, old) else {
        return;
    };
    let Some(spec) = &old.spec else { return };
    observed_generation(errors, status.observed_generation, &STATUS);
    for_each_item(
        &STATUS.child("conditions"),
        &status.conditions,
        |condition, at| {
            observed_generation(errors, condition.observed_generation, at);
        },
    );
    let nominated = non_empty(&status.nominated_node_name);
    let old_nominated = old
        .status
        .as_ref()
        .and_then(|old| non_empty(&old.nominated_node_name));
    let is_bound = non_empty(&spec.node_name).is_some();
    if is_bound && nominated.is_some() && nominated != old_nominated {
        let at = STATUS.child("nominatedNodeName");
        errors.forbidden(&at, "the pod is already bound to a node");
    }
    let (at, claims) = (
        STATUS.child("resourceClaimStatuses"),
        &status.resource_claim_statuses,
    );
    errors.no_duplicates(&at, claims.iter().flatten().map(|claim| &claim.name));
    for_each_item(&at, claims, |claim, at| {
        if !spec
            .resource_claims
            .iter()
            .flatten()
            .any(|known| known.name == claim.name)
        {
            errors.not_found(&at.child("name"), claim.name.as_str());
        }
        if let Some(name) = &claim.resource_claim_name {
            errors.required_name(&at.child("resourceClaimName"), name, names::dns_subdomain);
        }
    });
    if let Some(claim) = &status.extended_resource_claim_status {
        validate_extended_claim(errors, claim, spec);
    }
    for (name, list) in [
        ("containerStatuses", &status.container_statuses),
        ("initContainerStatuses", &status.init_container_statuses),
        (
            "ephemeralContainerStatuses",
            &status.ephemeral_container_statuses,
        ),
    ] {
        for_each_item(&STATUS.child(name), list, |container_status, at| {
            validate_container(errors, container_status, spec, at)
        });
    }
    let at = STATUS.child("ephemeralContainerStatuses");
    for_each_item(
        &at,
        &status.ephemeral_container_statuses,
        |container_status, at| {
            if container_status.allocated_resources_status.is_some() {
                let why = "an ephemeral container has no resources";
                errors.forbidden(&at.child("allocatedResourcesStatus"), why);
            }
        },
    );
}

fn observed_generation(errors: &mut ErrorList, generation: Option<i64>, at: &FieldPath) {
    if generation.is_some_and(i64::is_negative) {
        errors.forbidden(&at.child("observedGeneration"), "ignored when negative");
    }
}

fn container_named<'a>(spec: &'a PodSpec, name: &str) -> Option<&'a Container> {
    containers(spec).find(|container| container.name == name)
}

/// Whether the container requests `resource`. `resource` is either a name such as `cpu`, or one of
/// the container's claims, written as `claim:NAME` or `claim:NAME/REQUEST`.
fn uses(container: &Container, resource: &str) -> bool {
    let Some(resources) = &container.resources else {
        return false;
    };
    let Some(claim) = resource.strip_prefix("claim:") else {
        return resources
            .requests
            .iter()
            .any(|list| list.contains_key(resource));
    };
    let (name, request) = claim.split_once('/').unwrap_or((claim, ""));
    let mut claims = resources.claims.iter().flatten();
    claims
        .any(|claim| claim.name == name && non_empty(&claim.request).unwrap_or_default() == request)
}

fn validate_extended_claim(
    errors: &mut ErrorList,
    claim: &PodExtendedResourceClaimStatus,
    spec: &PodSpec,
) {
    let at = STATUS.child("extendedResourceClaimStatus");
    let name = &claim.resource_claim_name;
    errors.required_name(&at.child("resourceClaimName"), name, names::dns_subdomain);
    let at = at.child("requestMappings");
    if claim.request_mappings.is_empty() {
        errors.required(&at, "");
    }
    for_each_item(&at, Some(&claim.request_mappings), |mapping, at| {
        let (container, resource) = (&mapping.container_name, &mapping.resource_name);
        if !container_named(spec, container).is_some_and(|container| uses(container, resource)) {
            errors.not_found(at, format!("{resource} in the container {container}"));
        }
        errors.required_name(
            &at.child("requestName"),
            &mapping.request_name,
            names::dns_label,
        );
    });
}

fn validate_container(
    errors: &mut ErrorList,
    status: &ContainerStatus,
    spec: &PodSpec,
    at: &FieldPath,
) {
    if let Some(user) = status.user.as_ref().and_then(|user| user.linux.as_ref()) {
        let groups = user.supplemental_groups.iter().flatten();
        for id in [user.uid, user.gid].into_iter().chain(groups.copied()) {
            errors.report_number_problems(&at.child("user.linux"), id, names::unix_id(id));
        }
    }
    let at = at.child("allocatedResourcesStatus");
    for_each_item(&at, &status.allocated_resources_status, |resource, at| {
        if container_named(spec, &status.name)
            .is_some_and(|container| !uses(container, &resource.name))
        {
            errors.not_found(&at.child("name"), resource.name.as_str());
        }
        let (at, devices) = (at.child("resources"), &resource.resources);
        errors.no_duplicates(
            &at,
            devices.iter().flatten().map(|device| &device.resource_id),
        );
        for_each_item(&at, devices, |device, at| {
            let states = ["Healthy", "Unhealthy", "Unknown"];
            errors.one_of(&at.child("health"), device.health.as_deref(), &states);
        });
    });
}
