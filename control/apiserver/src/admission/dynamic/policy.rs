//! Admission policies: whether a policy and its binding select a request, and with which parameters.
//! Follows `apiserver/pkg/admission/plugin/policy`.

pub(super) mod mutation;
pub(super) mod validation;

use super::configuration::{Binding, Policy};
use super::request::{NameAndLabels, NewAndOld, Request};
use crate::conversion;
use crate::encoding::shape;
use caravel_api::selector::Selector;
use caravel_api::{ApiError, Revision};
use caravel_cel::Value;
use std::sync::Arc;

/// If both the policy and the binding match the request, returns the request's new and old object,
/// converted to the API version that the policy matches.
async fn objects_if_matched(
    request: &Request<'_>,
    policy: &Policy,
    binding: &Binding,
    objects: &Arc<NewAndOld>,
) -> Result<Option<Arc<NewAndOld>>, ApiError> {
    let name_and_labels = NameAndLabels::of_json(request, objects);
    match request.matched_version(&policy.matcher, &name_and_labels)? {
        Some(resource_type)
            if request
                .matched_version(&binding.matcher, &name_and_labels)?
                .is_some() =>
        {
            request.in_version(objects, resource_type).await.map(Some)
        }
        _ => Ok(None),
    }
}

/// Loads the parameter objects that the binding selects. The policy is evaluated once for each of
/// them. If loading fails, the caller applies the policy's `failurePolicy`.
async fn params(
    request: &Request<'_>,
    policy: &Policy,
    binding: &Binding,
) -> Result<Vec<Value>, String> {
    let (Some(param_kind), Some(param_ref)) = (&policy.param_kind, &binding.param) else {
        return Ok(vec![Value::Null]);
    };
    let dynamic = request.caller.dynamic;
    let failed = |why: &str| format!("failed to configure binding: {why}");
    let (version, kind) = (
        param_kind.api_version.as_deref().unwrap_or_default(),
        param_kind.kind.as_deref().unwrap_or_default(),
    );
    let snapshot = dynamic.store.snapshot();
    let resource_type = snapshot
        .catalog()
        .by_api_version(version, kind)
        .filter(|resource_type| resource_type.is_stored())
        .cloned();
    let resource_type = resource_type.ok_or_else(|| format!("failed to configure policy: failed to find resource referenced by paramKind: '{version}, Kind={kind}'"))?;
    let given_namespace = param_ref.namespace.as_deref().unwrap_or_default();
    if !resource_type.is_namespaced() && !given_namespace.is_empty() {
        return Err(failed(
            "paramRef.namespace must not be provided for a cluster-scoped `paramKind`",
        ));
    }
    let uses_request_namespace = resource_type.is_namespaced() && given_namespace.is_empty();
    if uses_request_namespace && request.target.namespace.is_empty() {
        return Err(failed(
            "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources",
        ));
    }
    let namespace = if uses_request_namespace {
        request.target.namespace.as_str()
    } else {
        given_namespace
    };
    let found: Vec<_> = match &param_ref.selector {
        None => Vec::from_iter(
            snapshot
                .entry(&resource_type.key(namespace, param_ref.name.as_deref().unwrap_or_default()))
                .map(|entry| entry.json.clone()),
        ),
        Some(selector) => {
            let selector = Selector::from_label_selector(Some(selector))
                .map_err(|why| failed(&why.to_string()))?;
            let range = resource_type.prefix(resource_type.is_namespaced().then_some(namespace));
            snapshot
                .select(&range, &selector)
                .map(|entry| entry.json.clone())
                .collect()
        }
    };
    if found.is_empty() && param_ref.parameter_not_found_action.as_deref() == Some("Deny") {
        return Err(failed(
            "no params found for policy binding with `Deny` parameterNotFoundAction",
        ));
    }
    // Convert the stored objects to the API version in `paramKind`. The first step calls the CRD's
    // conversion webhook, if it has one, and the second does the other conversions.
    let found = conversion::all_from_storage(&dynamic.converter, &resource_type, found)
        .await
        .map_err(|error| failed(&error.message))?;
    let values = found.into_iter().map(|json| {
        let json = shape::to_version(&resource_type, json, Revision(0))
            .map_err(|error| failed(&error.message))?;
        let json = serde_json::from_slice(&json).map_err(|error| failed(&error.to_string()))?;
        Ok(Value::from_json(&json))
    });
    values.collect()
}
