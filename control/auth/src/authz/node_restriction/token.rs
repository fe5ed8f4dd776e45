//! NodeRestriction for TokenRequests: a node may request a service account token only if the token
//! is bound to one of its own pods.

use super::change::{Change, Operation, Request, View};
use crate::authz::Authorizer;
use crate::authz::attributes::Attributes;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::Pod;

/// Checks a write (`change`) by `node`. `view` gives access to the cluster's objects.
pub(super) fn admit(request: &Request<'_>) -> Result<(), String> {
    let Request { node, change, view } = *request;
    if (change.operation, change.subresource) != (Operation::Create, "token") {
        return Ok(());
    }
    let token_request: &TokenRequest = request.object()?;
    let bound = token_request
        .spec
        .as_ref()
        .and_then(|s| s.bound_object_ref.as_ref());
    let Some(bound) = bound.filter(|b| {
        b.api_version.as_deref() == Some("v1")
            && b.kind.as_deref() == Some("Pod")
            && b.name.is_some()
    }) else {
        return Err("node requested token not bound to a pod".into());
    };
    if bound.uid.as_deref().unwrap_or_default().is_empty() {
        return Err("node requested token with a pod binding without a uid".into());
    }
    let name = bound.name.as_deref().unwrap_or_default();
    match &view.pod_on(node, change.namespace, name) {
        None => Err("node requested token bound to a pod scheduled on a different node".into()),
        Some(pod) if pod.metadata.uid != bound.uid => Err(format!(
            "the UID in the bound object reference ({}) does not match the UID in record",
            bound.uid.as_deref().unwrap_or_default()
        )),
        Some(pod) => admit_audience(change, token_request, pod, view),
    }
}

/// A node may request only an audience that the pod's volumes need or that RBAC grants to the
/// node. This keeps a compromised node from impersonating its pods to other services.
fn admit_audience(
    change: &Change<'_>,
    token_request: &TokenRequest,
    pod: &Pod,
    view: &dyn View,
) -> Result<(), String> {
    let audiences = token_request
        .spec
        .as_ref()
        .and_then(|s| s.audiences.as_deref());
    let audience = match audiences.unwrap_or_default() {
        [] => "",
        [one] => one.as_str(),
        _ => return Err("node may only request 0 or 1 audiences".into()),
    };
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    let is_projected = volumes
        .filter_map(|v| v.projected.as_ref()?.sources.as_ref())
        .flatten()
        .filter_map(|source| source.service_account_token.as_ref())
        .any(|token| token.audience.as_deref().unwrap_or_default() == audience);
    // As in upstream, the audience takes the place of the resource in this RBAC check.
    let audience_request = Attributes::resource(
        change.user,
        "request-serviceaccounts-token-audience",
        change.group,
        audience,
        change.namespace,
    );
    if is_projected
        || crate::authz::node_authorizer::csi::needs_audience(pod, audience, view)
        || Authorizer
            .authorize(&audience_request.named(change.name), view)
            .is_allowed()
    {
        return Ok(());
    }
    Err(format!(
        "{} is not authorized to request tokens for audience {audience:?}",
        change.user.name
    ))
}
