//! Requires that a user who sets an admission policy's `paramKind`, or a binding's `paramRef`, may
//! read those parameters. Otherwise the user could learn the parameters from the policy's messages.
//! Upstream: pkg/registry/admissionregistration/*/authz.go.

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
///
/// The first element is the policy's `paramKind`. It is `None` for a binding whose policy does not
/// exist or has no `paramKind`. The second element is a binding's policy name and `paramRef`. It is
/// `None` for a policy.
type ParamSelection = (Option<ParamKind>, Option<(String, ParamRef)>);

pub(crate) fn readable(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let Some(selection) = object
        .as_deref()
        .filter(|_| write.target.resource_type.group == "admissionregistration.k8s.io")
        .and_then(|new| selected_params(write, new))
    else {
        return Ok(());
    };
    if old.and_then(|old| selected_params(write, old)).as_ref() == Some(&selection) {
        return Ok(());
    }
    let (kind, reference) = (
        selection.0.unwrap_or_default(),
        selection.1.map(|(_, reference)| reference),
    );
    let (version, catalog) = (
        kind.api_version.unwrap_or_default(),
        write.snapshot.catalog(),
    );
    let resource_type = catalog.by_api_version(&version, &kind.kind.unwrap_or_default());
    // Whatever is not specified needs permission on `*`.
    let or_any = |field: fn(&ParamRef) -> &Option<String>| {
        let given = reference
            .as_ref()
            .and_then(|reference| field(reference).as_deref());
        given.filter(|text| !text.is_empty()).unwrap_or("*")
    };
    let attributes = Attributes {
        group: if version.is_empty() {
            "*"
        } else {
            split_api_version(&version).0
        },
        resource: resource_type.map_or("*", |resource_type| &resource_type.plural),
        namespace: if resource_type.is_none_or(|resource_type| resource_type.is_namespaced()) {
            or_any(|reference| &reference.namespace)
        } else {
            ""
        },
        name: or_any(|reference| &reference.name),
        ..Attributes::path(write.user, "get", "")
    };
    if authorization::decide(&write.inputs.store, &attributes).is_allowed() {
        return Ok(());
    }
    let path = Path::new("spec").child(if reference.is_some() {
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

fn selected_params(write: &Admission<'_>, object: &dyn Object) -> Option<ParamSelection> {
    let validating = |policy: &ValidatingAdmissionPolicy| policy.spec.as_ref()?.param_kind.clone();
    let mutating = |policy: &MutatingAdmissionPolicy| policy.spec.as_ref()?.param_kind.clone();
    if let Some(kind) = object
        .typed()
        .and_then(validating)
        .or_else(|| object.typed().and_then(mutating))
    {
        return Some((Some(kind), None));
    }
    if let Some(ValidatingAdmissionPolicyBinding { spec, .. }) = object.typed() {
        let policy = write
            .snapshot
            .get(&ObjectName::cluster(spec.policy_name.clone()))
            .ok()
            .flatten();
        return Some((
            policy.as_deref().and_then(validating),
            Some((spec.policy_name.clone(), spec.param_ref.clone()?)),
        ));
    }
    let spec = object
        .typed::<MutatingAdmissionPolicyBinding>()?
        .spec
        .as_ref()?;
    let name = spec.policy_name.clone().unwrap_or_default();
    let policy = write
        .snapshot
        .get(&ObjectName::cluster(name.clone()))
        .ok()
        .flatten();
    Some((
        policy.as_deref().and_then(mutating),
        Some((name, spec.param_ref.clone()?)),
    ))
}
