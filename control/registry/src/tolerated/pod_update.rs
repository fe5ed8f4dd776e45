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
    let has_empty_affinity = spec
        .affinity
        .as_ref()
        .is_some_and(|affinity| *affinity == Default::default());
    if has_empty_affinity && old.affinity.is_none() {
        errors.forbidden(&SPEC.child("affinity"), "an empty value may not be added");
    }
    let at = SPEC.child(
        "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms",
    );
    // Kubernetes lets a term's requirements change from [a] to [a, b], but not from [a] to [b, a],
    // nor from [] to [a].
    for (index, (term, old_term)) in node_terms(spec).iter().zip(node_terms(old)).enumerate() {
        let (lists, old_lists) = (requirements(term), requirements(old_term));
        let was_empty = old_lists.iter().all(|list| list.is_empty());
        let mut pairs = lists.iter().zip(old_lists);
        let is_appended = pairs.all(|(list, old_list)| list.starts_with(old_list));
        if lists != old_lists && (was_empty || !is_appended) {
            let why = "requirements may only be appended, and only to a term that has some";
            errors.forbidden(&at.index(index), why);
        }
    }
}

/// Returns the terms of the pod's required node affinity.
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

/// Returns a term's two lists of requirements.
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
    // Kubernetes infers a node's support for resizing from the first running container's status.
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
