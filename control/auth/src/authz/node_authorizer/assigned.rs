//! Authorizes a node for objects that `spec.nodeName` assigns to it, and for the ResourceClaims of its pods.

use crate::authz::attributes::Attributes;
use k8s_openapi::api::core::v1::Pod;

pub(super) const EVERY_VERB: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];

/// Allows `verbs` on the node's own objects. `node_of` returns the `spec.nodeName` of the requested
/// object. For a create, that field is checked later, by NodeRestriction admission.
pub(super) fn check(
    request: &Attributes<'_>,
    node: &str,
    verbs: &[&str],
    node_of: impl Fn() -> Option<String>,
) -> Result<(), String> {
    let selects_own = || {
        request
            .fields
            .iter()
            .any(|field| field.equal && field.path == "spec.nodeName" && field.value == node)
    };
    let (verb, resource) = (request.verb, request.resource);
    Err(match verb {
        _ if !request.subresource.is_empty() => {
            format!("cannot authorize subresources of {resource}")
        }
        _ if !verbs.contains(&verb) => format!("nodes may not {verb} {resource}"),
        "list" | "watch" | "deletecollection" if !selects_own() => {
            format!("can only {verb} {resource} with nodeName field selector")
        }
        "get" | "update" | "patch" | "delete" if node_of().as_deref() != Some(node) => {
            format!("no relationship found between node '{node}' and this object")
        }
        _ => return Ok(()),
    })
}

/// Whether the pod uses the ResourceClaim `name`. Generated claims are named in the pod's status,
/// in fields that NodeRestriction does not let a node change.
pub(super) fn uses_claim(pod: &Pod, name: &str) -> bool {
    let (spec, status) = (pod.spec.iter(), pod.status.iter());
    let named = spec.flat_map(|spec| &spec.resource_claims).flatten();
    let generated = status
        .clone()
        .flat_map(|status| &status.resource_claim_statuses)
        .flatten();
    let extended = status.flat_map(|status| &status.extended_resource_claim_status);
    (named.filter_map(|claim| claim.resource_claim_name.as_ref()))
        .chain(generated.filter_map(|claim| claim.resource_claim_name.as_ref()))
        .chain(extended.map(|claim| &claim.resource_claim_name))
        .any(|claim_name| claim_name == name)
}
