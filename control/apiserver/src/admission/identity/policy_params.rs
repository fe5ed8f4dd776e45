//! Requires that a user who sets an admission policy's `paramKind`, or a binding's `paramRef`, may
//! read those parameters. Otherwise the user could learn the parameters from the policy's messages.
//! Upstream: pkg/registry/admissionregistration/*/authz.go.
//!
//! The user needs `get` on the selected objects, with `*` for each part that is not specified:
//!
//! ```text
//! policy with paramKind ConfigMap             configmaps, namespace *, name *
//! its binding with paramRef team/limits       configmaps, namespace team, name limits
//! binding whose policy does not exist yet     resource * in group *, with the binding's paramRef
//! ```

use crate::admission::{Admission, New, Old};
use crate::authorization;
use caravel_api::kinds::split_api_version;
use caravel_api::{ApiError, FieldError, FieldErrors, ObjectName, Path};
use caravel_auth::Attributes;
use caravel_registry::Object;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, ParamKind, ParamRef,
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};

/// The parameters that a policy or a binding selects.
#[derive(PartialEq)]
struct ParamSelection {
    /// It is `None` for a binding whose policy does not exist or has no `paramKind`.
    param_kind: Option<ParamKind>,
    /// It is `None` for a policy.
    binding: Option<Binding>,
}

#[derive(PartialEq)]
struct Binding {
    policy_name: String,
    param_ref: ParamRef,
}

/// Rejects the write if it selects parameters that the user may not read.
pub(crate) fn readable(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    if write.target.resource_type.group != "admissionregistration.k8s.io" {
        return Ok(());
    }
    let Some(selection) = object
        .as_deref()
        .and_then(|new| selected_params(write, new))
    else {
        return Ok(());
    };
    // An update that selects the same parameters needs no permission.
    if old.and_then(|old| selected_params(write, old)).as_ref() == Some(&selection) {
        return Ok(());
    }
    let ParamKind { api_version, kind } = selection.param_kind.unwrap_or_default();
    let api_version = api_version.unwrap_or_default();
    let catalog = write.snapshot.catalog();
    let resource_type = catalog.by_api_version(&api_version, &kind.unwrap_or_default());
    let param_ref = selection.binding.as_ref().map(|binding| &binding.param_ref);
    let namespace = param_ref.and_then(|param_ref| param_ref.namespace.as_deref());
    let name = param_ref.and_then(|param_ref| param_ref.name.as_deref());
    let attributes = Attributes {
        group: if api_version.is_empty() {
            "*"
        } else {
            split_api_version(&api_version).0
        },
        resource: resource_type.map_or("*", |resource_type| &resource_type.plural),
        namespace: if resource_type.is_none_or(|resource_type| resource_type.is_namespaced()) {
            or_wildcard(namespace)
        } else {
            ""
        },
        name: or_wildcard(name),
        ..Attributes::path(write.user, "get", "")
    };
    if authorization::decide(&write.inputs.store, &attributes).is_allowed() {
        return Ok(());
    }
    let path = Path::new("spec").child(if param_ref.is_some() {
        "paramRef"
    } else {
        "paramKind"
    });
    let why = format!(
        "user {:?} must have \"get\" permission on the parameters ({})",
        write.user.name,
        attributes.group_resource()
    );
    Err(ApiError::invalid(
        &write.target.resource_type,
        &write.target.name,
        &FieldErrors(vec![FieldError::forbidden(&path, why)]),
    ))
}

fn or_wildcard(given: Option<&str>) -> &str {
    given.filter(|text| !text.is_empty()).unwrap_or("*")
}

/// Returns `None` unless `object` is a policy with a `paramKind`, or a binding with a `paramRef`.
/// For a binding, the `paramKind` is read from its stored policy.
fn selected_params(write: &Admission<'_>, object: &dyn Object) -> Option<ParamSelection> {
    let validating = |policy: &ValidatingAdmissionPolicy| policy.spec.as_ref()?.param_kind.clone();
    let mutating = |policy: &MutatingAdmissionPolicy| policy.spec.as_ref()?.param_kind.clone();
    if let Some(kind) = object
        .typed()
        .and_then(validating)
        .or_else(|| object.typed().and_then(mutating))
    {
        return Some(ParamSelection {
            param_kind: Some(kind),
            binding: None,
        });
    }
    if let Some(ValidatingAdmissionPolicyBinding { spec, .. }) = object.typed() {
        let policy = write
            .snapshot
            .get(&ObjectName::cluster(spec.policy_name.clone()))
            .ok()
            .flatten();
        return Some(ParamSelection {
            param_kind: policy.as_deref().and_then(validating),
            binding: Some(Binding {
                policy_name: spec.policy_name.clone(),
                param_ref: spec.param_ref.clone()?,
            }),
        });
    }
    let spec = object
        .typed::<MutatingAdmissionPolicyBinding>()?
        .spec
        .as_ref()?;
    let policy_name = spec.policy_name.clone().unwrap_or_default();
    let policy = write
        .snapshot
        .get(&ObjectName::cluster(policy_name.clone()))
        .ok()
        .flatten();
    Some(ParamSelection {
        param_kind: policy.as_deref().and_then(mutating),
        binding: Some(Binding {
            policy_name,
            param_ref: spec.param_ref.clone()?,
        }),
    })
}
