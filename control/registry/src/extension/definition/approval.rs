//! Requires the approval annotation on CRDs in the protected `k8s.io` and `kubernetes.io` groups.

use caravel_api::approval::{ANNOTATION, Approval, is_protected};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use crate::validation::error_list::{At, ErrorList};

pub(super) fn validate(
    errors: &mut ErrorList,
    new: &CustomResourceDefinition,
    old: Option<&CustomResourceDefinition>,
) {
    let state = |definition| Approval::read(annotation(definition));
    let now = state(new);
    // An update that leaves the approval state unchanged is accepted, so that existing CRDs stay
    // writable.
    if !is_protected(&new.spec.group) || old.is_some_and(|old| state(old) == now) {
        return;
    }
    let at = At::Root.child("metadata");
    let at = at.child("annotations");
    let at = at.key(ANNOTATION);
    let given = annotation(new);
    match now {
        Approval::Approved | Approval::Bypassed => {}
        Approval::Missing => errors.required(&at, now.reason(given)),
        Approval::Invalid => errors.invalid(&at, given, now.reason(given)),
    }
}

fn annotation(definition: &CustomResourceDefinition) -> &str {
    let annotations = definition.metadata.annotations.as_ref();
    annotations
        .and_then(|annotations| annotations.get(ANNOTATION))
        .map_or("", String::as_str)
}
