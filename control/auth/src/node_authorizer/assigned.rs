//! Kinds whose objects belong to one node by `spec.nodeName`, and the device claims of a node's pods.

use crate::attributes::Attributes;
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

/// Allows `verbs` on the node's own objects. Which node a new object names is left to admission.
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

/// Generated claims are named in the status, in fields that NodeRestriction keeps a node from changing.
pub(super) fn uses_claim(pod: &Pod, name: &str) -> bool {
    let (spec, status) = (pod.spec.iter(), pod.status.iter());
    let named = spec.flat_map(|it| &it.resource_claims).flatten();
    let generated = status
        .clone()
        .flat_map(|it| &it.resource_claim_statuses)
        .flatten();
    let extended = status.flat_map(|it| &it.extended_resource_claim_status);
    (named.filter_map(|it| it.resource_claim_name.as_ref()))
        .chain(generated.filter_map(|it| it.resource_claim_name.as_ref()))
        .chain(extended.map(|it| &it.resource_claim_name))
        .any(|it| it == name)
}
