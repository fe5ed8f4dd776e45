//! Finds *tolerated* errors in a pod and in updates of its spec. Kubernetes rejects these errors.
//! Caravel only warns of them, because an earlier release accepted them. Follows
//! `ValidatePodUpdate` and `ValidatePodResize`.

use caravel_pod::spec::containers;
use k8s_openapi::api::core::v1::{NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec};

use super::{SPEC, pod_spec};
use crate::Strategy;
use crate::validation::error_list::ErrorList;

pub(super) fn pod(errors: &mut ErrorList, new: &Pod, old: Option<&Pod>) {
    let Some(spec) = &new.spec else { return };
    pod_spec::check(errors, spec, &SPEC);
    let Some(old) = old.and_then(|old| old.spec.as_ref()) else {
        return;
    };
    if spec.ephemeral_containers != old.ephemeral_containers {
        // `new` has no defaults yet, but the old spec has, so compare again after defaulting.
        let mut defaulted = new.clone();
        defaulted.apply_defaults();
        if defaulted
            .spec
            .is_some_and(|spec| spec.ephemeral_containers != old.ephemeral_containers)
        {
            let why = "a change is ignored outside the subresource ephemeralcontainers";
            errors.forbidden(&SPEC.child("ephemeralContainers"), why);
        }
    }
    // The remaining checks are about the affinity, which only a pod with scheduling gates may
    // change.
    if old.scheduling_gates.is_none() {
        return;
    }
    let is_empty = |spec: &PodSpec| {
        spec.affinity
            .as_ref()
            .map(|affinity| *affinity == Default::default())
    };
    // `is_empty` returns `None` if the affinity is absent.
    if is_empty(spec) == Some(true) && is_empty(old).is_none() {
        errors.forbidden(&SPEC.child("affinity"), "an empty value may not be added");
    }
    let at = SPEC.child(
        "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms",
    );
    for (index, (new, old)) in node_terms(spec).iter().zip(node_terms(old)).enumerate() {
        let (new, old) = (requirements(new), requirements(old));
        let was_empty = old.iter().all(|list| list.is_empty());
        let is_appended = new.iter().zip(old).all(|(new, old)| new.starts_with(old));
        if new != old && (was_empty || !is_appended) {
            let why = "requirements may only be appended, and only to a term that has some";
            errors.forbidden(&at.index(index), why);
        }
    }
}

fn node_terms(spec: &PodSpec) -> &[NodeSelectorTerm] {
    let nodes = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref());
    nodes
        .and_then(|nodes| {
            nodes
                .required_during_scheduling_ignored_during_execution
                .as_ref()
        })
        .map_or(&[], |required| &required.node_selector_terms)
}

fn requirements(term: &NodeSelectorTerm) -> [&[NodeSelectorRequirement]; 2] {
    [&term.match_expressions, &term.match_fields].map(|list| list.as_deref().unwrap_or_default())
}

/// Checks a write to the `resize` subresource.
pub(super) fn resize(errors: &mut ErrorList, new: &Pod, old: Option<&Pod>) {
    let Some(old) = old else { return };
    let (Some(spec), Some(before)) = (&new.spec, &old.spec) else {
        return;
    };
    let mut pairs = containers(spec).zip(containers(before));
    if pairs.any(|(new, old)| new.resize_policy != old.resize_policy) {
        errors.forbidden(&SPEC, "a container's resizePolicy may not be changed");
    }
    let statuses = old
        .status
        .iter()
        .flat_map(|status| &status.container_statuses);
    let running = statuses.flatten().find(|status| {
        status
            .state
            .as_ref()
            .is_some_and(|state| state.running.is_some())
    });
    if running.is_some_and(|status| status.resources.is_none()) {
        errors.forbidden(
            &SPEC,
            "the pod's node does not report its containers' resources",
        );
    }
}
