//! Validates updates of a pod's spec. Only a few changes are allowed, such as new images, a shorter
//! deadline and additional tolerations.
//!
//! Follows `ValidatePodUpdate` of `pkg/apis/core/validation`.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use k8s_openapi::api::core::v1::{
    Container, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Toleration,
};
use serde_json::{Value, json};

use super::placement;
use crate::validation::difference::difference;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

const CHANGEABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";
const MIRROR: &str = "kubernetes.io/config.mirror";

/// Validates an update in two steps. First, each field that may change is checked against its own
/// rule. Then those fields get their old values back in a copy of the new spec. Any difference that
/// remains between the copy and the old spec is forbidden.
pub fn validate(errors: &mut ErrorList, new: &Pod, old: &Pod) {
    annotations(errors, new, old);
    let (Some(new), Some(old)) = (&new.spec, &old.spec) else {
        return;
    };
    let at = FieldPath::Root.child("spec");
    if containers(
        errors,
        &new.containers,
        &old.containers,
        &at.child("containers"),
    )
    .is_break()
    {
        return;
    }
    let new_init = new.init_containers.as_deref().unwrap_or_default();
    let old_init = old.init_containers.as_deref().unwrap_or_default();
    if containers(errors, new_init, old_init, &at.child("initContainers")).is_break() {
        return;
    }
    let (new_deadline, old_deadline) = (new.active_deadline_seconds, old.active_deadline_seconds);
    let deadline_at = at.child("activeDeadlineSeconds");
    if deadline(errors, new_deadline, old_deadline, &deadline_at).is_break() {
        return;
    }
    tolerations(
        errors,
        new.tolerations.as_deref().unwrap_or_default(),
        old.tolerations.as_deref().unwrap_or_default(),
        &at.child("tolerations"),
    );
    gates(errors, new, old, &at.child("schedulingGates"));
    if new == old {
        return;
    }
    let mut reverted = with_allowed_changes_reverted(new, old);
    let was_gated = old
        .scheduling_gates
        .as_ref()
        .is_some_and(|gates| !gates.is_empty());
    if was_gated {
        // A pod with scheduling gates may also narrow its node selector and node affinity.
        node_selector(errors, new, old, &at);
        required_node_affinity(errors, new, old, &at);
        reverted.node_selector.clone_from(&old.node_selector);
        revert_node_affinity(&mut reverted, old);
    }
    if reverted != *old {
        errors.forbidden(
            &at,
            format!(
                "pod updates may not change fields other than {CHANGEABLE}\n{}",
                difference("spec", &json!(old), &json!(reverted))
            ),
        );
    }
}

/// Returns a copy of `new` in which the fields that any pod may change have their old values.
fn with_allowed_changes_reverted(new: &PodSpec, old: &PodSpec) -> PodSpec {
    let mut reverted = new.clone();
    revert_images(&mut reverted.containers, &old.containers);
    revert_images(
        reverted.init_containers.as_deref_mut().unwrap_or_default(),
        old.init_containers.as_deref().unwrap_or_default(),
    );
    reverted.active_deadline_seconds = old.active_deadline_seconds;
    reverted.scheduling_gates.clone_from(&old.scheduling_gates);
    reverted.tolerations.clone_from(&old.tolerations);
    let had_negative_grace = old
        .termination_grace_period_seconds
        .is_some_and(|seconds| seconds < 0);
    if had_negative_grace && reverted.termination_grace_period_seconds == Some(1) {
        reverted.termination_grace_period_seconds = old.termination_grace_period_seconds;
    }
    reverted
}

fn revert_images(containers: &mut [Container], old: &[Container]) {
    for (container, old_container) in containers.iter_mut().zip(old) {
        container.image.clone_from(&old_container.image);
    }
}

/// Rejects changes of the mirror pod and AppArmor annotations.
pub(super) fn annotations(errors: &mut ErrorList, new: &Pod, old: &Pod) {
    mirror(errors, new, old);
    fn profiles(pod: &Pod) -> impl Iterator<Item = (&String, &String)> {
        let all = pod.metadata.annotations.iter().flatten();
        all.filter(|(key, _)| key.starts_with(caravel_pod::apparmor::ANNOTATION))
    }
    if !profiles(new).eq(profiles(old)) {
        errors.forbidden(
            &FieldPath::Root.child("metadata").child("annotations"),
            "may not add, remove or update AppArmor annotations",
        );
    }
}

fn mirror(errors: &mut ErrorList, new: &Pod, old: &Pod) {
    let value = |pod: &Pod| {
        pod.metadata
            .annotations
            .as_ref()
            .and_then(|set| set.get(MIRROR))
            .cloned()
    };
    let detail = match (value(new), value(old)) {
        (new, old) if new == old => return,
        (_, None) => "may not add mirror pod annotation",
        _ => "may not remove or update mirror pod annotation",
    };
    errors.forbidden(
        &FieldPath::Root
            .child("metadata")
            .child("annotations")
            .key(MIRROR),
        detail,
    );
}

/// Checks that no container was added or removed, and that each has an image. Breaks if
/// the number of containers changed, because they then cannot be compared in pairs.
fn containers(
    errors: &mut ErrorList,
    new: &[Container],
    old: &[Container],
    at: &FieldPath,
) -> ControlFlow<()> {
    if new.len() != old.len() {
        errors.forbidden(at, "pod updates may not add or remove containers");
        return ControlFlow::Break(());
    }
    for (index, container) in new.iter().enumerate() {
        if non_empty(&container.image).is_none() {
            errors.required(&at.index(index).child("image"), "");
        }
    }
    ControlFlow::Continue(())
}

/// Validates a change of `activeDeadlineSeconds`. As upstream, a value that is out of range or
/// larger than the old one ends the validation.
fn deadline(
    errors: &mut ErrorList,
    new: Option<i64>,
    old: Option<i64>,
    at: &FieldPath,
) -> ControlFlow<()> {
    match (new, old) {
        (Some(new), _) if !(0..=i64::from(i32::MAX)).contains(&new) => {
            errors.invalid(at, new, names::inclusive_range(0, i64::from(i32::MAX)));
            ControlFlow::Break(())
        }
        (Some(new), Some(old)) if old < new => {
            errors.invalid(at, new, "must be less than or equal to previous value");
            ControlFlow::Break(())
        }
        (None, Some(_)) => {
            errors.invalid(
                at,
                Value::Null,
                "must not update from a positive integer to nil value",
            );
            ControlFlow::Continue(())
        }
        _ => ControlFlow::Continue(()),
    }
}

fn tolerations(errors: &mut ErrorList, new: &[Toleration], old: &[Toleration], at: &FieldPath) {
    let without_seconds = |list: &[Toleration]| {
        let list = list.iter().cloned();
        list.map(|toleration| {
            (
                toleration.key,
                toleration.operator,
                toleration.value,
                toleration.effect,
            )
        })
        .collect::<BTreeSet<_>>()
    };
    if !without_seconds(old).is_subset(&without_seconds(new)) {
        return errors.forbidden(
            at,
            "existing toleration can not be modified except its tolerationSeconds",
        );
    }
    placement::validate_tolerations(errors, new, at);
}

fn gates(errors: &mut ErrorList, new: &PodSpec, old: &PodSpec, at: &FieldPath) {
    let old_names: BTreeSet<&String> = old
        .scheduling_gates
        .iter()
        .flatten()
        .map(|gate| &gate.name)
        .collect();
    for (index, gate) in new.scheduling_gates.iter().flatten().enumerate() {
        if !old_names.contains(&gate.name) {
            let detail = format!(
                "only deletion is allowed, but found new scheduling gate '{}'",
                gate.name
            );
            errors.forbidden(&at.index(index).child("name"), detail);
        }
    }
}

/// Checks that the node selector has kept its old labels. It may gain new ones.
fn node_selector(errors: &mut ErrorList, new: &PodSpec, old: &PodSpec, spec_at: &FieldPath) {
    let is_kept = |(key, value): (&String, &String)| {
        new.node_selector
            .as_ref()
            .and_then(|labels| labels.get(key))
            == Some(value)
    };
    if !old.node_selector.iter().flatten().all(is_kept) {
        errors.invalid(
            &spec_at.child("nodeSelector"),
            json!(new.node_selector),
            "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
        );
    }
}

/// Checks that the required node affinity has only gained requirements. A node has to match only
/// one term, but every requirement in that term. So a new requirement narrows the choice of nodes,
/// whereas a new term would widen it. A pod that had no terms may set any.
fn required_node_affinity(
    errors: &mut ErrorList,
    new: &PodSpec,
    old: &PodSpec,
    spec_at: &FieldPath,
) {
    let (new_terms, old_terms) = (required_terms(new), required_terms(old));
    if old_terms.is_empty() || new_terms == old_terms {
        return;
    }
    let at = spec_at
        .child("affinity")
        .child("nodeAffinity")
        .path()
        .child("requiredDuringSchedulingIgnoredDuringExecution")
        .child("nodeSelectorTerms");
    if new_terms.len() != old_terms.len() {
        let detail = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        errors.push(caravel_api::FieldError::invalid(
            &at,
            json!(new_terms),
            detail,
        ));
        return;
    }
    for (index, (new_term, old_term)) in new_terms.iter().zip(old_terms).enumerate() {
        if !keeps_requirements(new_term, old_term) {
            let detail = "only additions are allowed (no mutations or deletions)";
            errors.push(caravel_api::FieldError::invalid(
                &at.index(index),
                json!(new_term),
                detail,
            ));
        }
    }
}

fn required_terms(spec: &PodSpec) -> &[NodeSelectorTerm] {
    let required = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref())
        .and_then(|affinity| {
            affinity
                .required_during_scheduling_ignored_during_execution
                .as_ref()
        });
    match required {
        Some(selector) => &selector.node_selector_terms,
        None => &[],
    }
}

fn keeps_requirements(new: &NodeSelectorTerm, old: &NodeSelectorTerm) -> bool {
    let as_set = |list: &Option<Vec<NodeSelectorRequirement>>| {
        let requirements = list.iter().flatten().cloned();
        requirements
            .map(|requirement| (requirement.key, requirement.operator, requirement.values))
            .collect::<BTreeSet<_>>()
    };
    as_set(&old.match_expressions).is_subset(&as_set(&new.match_expressions))
        && as_set(&old.match_fields).is_subset(&as_set(&new.match_fields))
}

/// Reverts the whole node affinity, including its preferred terms, which may change freely.
fn revert_node_affinity(reverted: &mut PodSpec, old: &PodSpec) {
    let old_node_affinity = old
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.clone());
    match &mut reverted.affinity {
        Some(affinity) => {
            affinity.node_affinity = old_node_affinity;
            let empty = affinity.node_affinity.is_none()
                && affinity.pod_affinity.is_none()
                && affinity.pod_anti_affinity.is_none();
            // If the update added `affinity` only to hold a node affinity, remove it again.
            if empty && old.affinity.is_none() {
                reverted.affinity = None;
            }
        }
        // The update removed `affinity` altogether.
        None if old_node_affinity.is_some() => reverted.affinity.clone_from(&old.affinity),
        None => {}
    }
}
