//! Requires the approval annotation on CRDs in the protected `k8s.io` and `kubernetes.io` groups. A
//! value that starts with `unapproved` is accepted too, as `Approval::Bypassed`.

use caravel_api::approval::{ANNOTATION, Approval, is_protected};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use crate::validation::error_list::{ErrorList, FieldPath};

pub(super) fn validate(
    errors: &mut ErrorList,
    new: &CustomResourceDefinition,
    old: Option<&CustomResourceDefinition>,
) {
    let state = |definition| Approval::read(annotation(definition));
    let new_state = state(new);
    // An update that leaves the approval state unchanged is accepted, so that existing CRDs stay
    // writable.
    if !is_protected(&new.spec.group) || old.is_some_and(|old| state(old) == new_state) {
        return;
    }
    let at = FieldPath::Root.child("metadata");
    let at = at.child("annotations");
    let at = at.key(ANNOTATION);
    let given = annotation(new);
    match new_state {
        Approval::Approved | Approval::Bypassed => {}
        Approval::Missing => errors.required(&at, new_state.reason(given)),
        Approval::Invalid => errors.invalid(&at, given, new_state.reason(given)),
    }
}

fn annotation(definition: &CustomResourceDefinition) -> &str {
    let annotations = definition.metadata.annotations.as_ref();
    annotations
        .and_then(|annotations| annotations.get(ANNOTATION))
        .map_or("", String::as_str)
}
